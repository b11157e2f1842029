"""The limits of the shared state: what is refused, and what an operator sees."""

import subprocess
import sys
from functools import partial

import pytest

from coterie import Cluster, Config, Overloaded
from coterie.actors.management.requests import status_document
from coterie.cli.output import OK, REFUSED, status_code
from coterie.node import metrics_updater as metrics
from coterie.node import replication
from coterie.state.limits import SetLimits
from coterie.testing import FREE_PORT, LocalCluster
from tests.support.monitoring import metric, warned
from tests.support.waiting import TIMEOUT, eventually

MIB = 1 << 20
MESSAGE = bytes(200_000)


@pytest.fixture(autouse=True)
def fresh_metrics(monkeypatch):
    monkeypatch.setattr(metrics, "REFRESH", 0)


def shown(node, series):
    return metric(node.ref.addresses()["http"], series)


def test_the_backlog_follows_the_setting_of_the_leader():
    with LocalCluster(1, backlog_size="2MiB") as nodes:
        first = nodes["n1"]
        queue = first.queue("mail")
        for _ in range(8):
            queue.put(MESSAGE)
        eventually(lambda: shown(first, "coterie_tasks_limit_bytes") == 2 * MIB)
        assert warned(first, "% full") == []
        queue.put(MESSAGE)
        (warning,) = warned(first, "the task queue is 86 % full")
        assert "of 2,097,152 bytes" in warning
        eventually(lambda: 100 * shown(first, "coterie_tasks_bytes") // shown(first, "coterie_tasks_limit_bytes") == 86)  # as in the alert
        queue.put(MESSAGE)
        with pytest.raises(Overloaded, match=r"the limit is 2097152; .*raise backlog_size") as refused:
            queue.put(MESSAGE)
        assert refused.value.reason == "tasks_full"

        ports = {"raft_addr": FREE_PORT, "mem_bind": FREE_PORT, "mgmt_addr": FREE_PORT, "seeds_csv": first.ref.addresses()["gossip"]}
        with Cluster(node_id="n2", in_memory=True, backlog_size="1MiB", isolation="thread", **ports) as second:
            eventually(lambda: len(first.status().members) == 2)
            first.join("n2", timeout=TIMEOUT)
            eventually(lambda: warned(first, "the leader's backlog_size of 2,097,152 bytes, but n2 has 1,048,576"))

            first.transfer("n2", timeout=TIMEOUT)
            eventually(lambda: shown(first, "coterie_tasks_limit_bytes") == MIB)
            with pytest.raises(Overloaded, match="the limit is 1048576"):
                queue.put(b"small")
            with first.consumer(prefetch=10) as consumer:
                consumer.add("mail")
                for _ in range(10):
                    message = consumer.get(TIMEOUT)
                    assert message.data == MESSAGE
                    message.ack()
            queue.put(MESSAGE)
            assert warned(second, "% full") == []


def test_the_variable_sets_the_backlog(monkeypatch):
    assert Config.from_env().backlog_size == 2 << 30
    monkeypatch.setenv("COTERIE_BACKLOG_SIZE", "30GiB")
    assert Config.from_env().backlog_size == 30 << 30


DJANGO = """
from django.conf import settings
settings.configure(COTERIE={"BACKLOG_SIZE": "30GiB"})
from coterie.django import cluster
print(cluster.config.backlog_size)
"""


def test_the_setting_of_django_sets_the_backlog(tmp_path):
    assert int(subprocess.check_output([sys.executable, "-c", DJANGO], cwd=tmp_path)) == 30 << 30


def test_the_status_names_each_limit_that_is_reached(monkeypatch):
    monkeypatch.setattr(replication, "SetLimits", partial(SetLimits, task_names=2, locks=1, places=1, jobs=1, map_bytes=1000))
    with LocalCluster(1, isolation="thread") as nodes:
        node = nodes["n1"]

        def reached():
            return [text.partition(" is reached")[0].removeprefix("the limit of ") for text in warned(node, " is reached")]

        node.queue("first").put(b"")
        assert reached() == []
        with node.consumer() as consumer:
            consumer.add("second")
            eventually(lambda: reached() == ["2 names of tasks"])
            with pytest.raises(Overloaded, match="2 names of tasks"):
                node.queue("third").put(b"")
        assert reached() == []  # a new name would replace the unused one

        with node.lock("only"):
            assert reached() == ["1 held locks", "1 holders and waiters of locks"]
        node.job(every="1h", name="only")(lambda: None)
        eventually(lambda: reached() == ["1 jobs"])
        document = status_document(node.status())
        assert (status_code(document), status_code(document, work=False)) == (REFUSED, OK)

        node.map("m", bytes).put("k", bytes(870))
        assert warned(node, "the maps are 100 % full: they have 1,000 of 1,000 bytes")


def test_a_thousand_queues_can_have_a_worker():
    with LocalCluster(1) as nodes, nodes["n1"].consumer(prefetch=2) as consumer:
        node = nodes["n1"]
        for number in range(1000):
            consumer.add(f"celery:user{number}", failures=True)
        node.queue("celery:user999").put(b"last")
        assert consumer.get(TIMEOUT).data == b"last"
        assert [node.queue(f"celery:user{number}").length("running") for number in (998, 999, 1000)] == [0, 1, 0]
        eventually(lambda: sum(queue.workers for queue in node.status().tasks) == 1000)

"""Dead letters that version 0.7.0 has written."""

from __future__ import annotations

import queue
import sys

import pytest

from coterie import Cluster, ClusterActor, Config, RejectRecord, cli
from tests.support.ports import free_address
from tests.support.processes.programs import running
from tests.support.releases import COMMITS, checkout
from tests.support.waiting import eventually

pytestmark = pytest.mark.long
WAIT = 90
BAD_DEPLOY = """
import time
from coterie import Cluster, ClusterActor, Config, RejectRecord

class Till(ClusterActor[int]):
    def on_receive(self, message: int) -> None:
        if is_broken:
            raise RejectRecord("a bad deploy")
        self.state += message

is_broken = True
with Cluster(Config(**SETTINGS)) as cluster:
    cluster.register(Till, name="till", topics="sales")

    @cluster.on("sales", each="node", name="receipts")
    def print_receipt(cents: int) -> None:
        raise RejectRecord("a bad deploy")

    cluster.publish("sales", 500)
    while len(cluster.dead_letters().letters) < 2:
        time.sleep(0.05)
"""
REPAIR = """
    is_broken = False
    cluster.requeue(next(each.letter for each in cluster.dead_letters().letters if each.handler == "till"))
"""


class Till(ClusterActor[int]):
    def on_receive(self, message: int) -> None:
        self.state += message


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return checkout(COMMITS["0.7.0"], tmp_path_factory.mktemp("old"))


def run_old(old, tmp_path, ending=""):
    """Let 0.7.0 write two letters. Returns the settings of its node."""
    settings = {"node_id": "n1", "raft_addr": free_address(), "bootstrap": True, "data_dir": str(tmp_path / "n1"), "request_timeout": WAIT}
    settings |= dict.fromkeys(("mem_bind", "mgmt_addr", "grpc_addr"), "127.0.0.1:0")
    with running(tmp_path, sys.executable, "-c", f"SETTINGS = {settings}" + BAD_DEPLOY + ending, PYTHONPATH=str(old)) as program:
        assert program.wait(WAIT) == 0
    return settings


def test_an_actors_letter_of_a_record_is_requeued_once(old, tmp_path, capsys):
    settings = run_old(old, tmp_path)
    for total, fate in ((501, "unkept"), (502, "requeued")):
        with Cluster(Config(**settings)) as cluster:
            cluster.register(Till, name="till", topics="sales")
            assert {each.handler: each.fate for each in cluster.dead_letters().letters} == {"till": fate, "receipts": ""}
            (letter,) = cluster.dead_letters("till").letters
            assert cluster.requeue(letter.letter).seq == 2
            cluster.publish("sales", 1)
            till = cluster.actor_named("till", Till)
            eventually(lambda till=till, total=total: till.state() >= total, within=WAIT)
            assert till.state() == total
    with Cluster(Config(**settings)) as cluster:
        cluster.register(Till, name="till", topics="refunds")
        assert cluster.requeue(letter.letter).seq == 2
        assert cluster.publish("sales", 1).seq == 5
    with Cluster(Config(**settings)) as cluster:
        cluster.actor_operator("till").delete(everything=True)
        with pytest.raises(SystemExit, match="0"):
            cli.main(["dead-letters", "--requeue", str(letter.letter), "--data", settings["data_dir"]])
        assert "requeued before" in "".join(capsys.readouterr())


def test_a_recent_requeue_is_not_repeated_after_the_upgrade(old, tmp_path):
    with Cluster(Config(**run_old(old, tmp_path, REPAIR))) as cluster:
        cluster.register(Till, name="till", topics="sales")
        assert cluster.requeue(cluster.dead_letters("till").letters[0].letter).seq == 2
        cluster.publish("sales", 1)
        till = cluster.actor_named("till", Till)
        eventually(lambda: till.state() % 2, within=WAIT)
        assert till.state() == 501


@pytest.mark.parametrize(("topic", "seq"), [("refunds", 3), ("sales", 5)])
def test_a_functions_letter_may_have_the_number_of_a_requeued_letter_on_an_earlier_topic(old, tmp_path, topic, seq):
    settings = run_old(old, tmp_path)
    with Cluster(Config(**settings)) as cluster:
        cluster.register(Till, name="till", topics="sales")
        number = cluster.dead_letters("till").letters[0].letter
        cluster.requeue(number)
    is_broken, refunded = True, queue.Queue()
    with Cluster(Config(**settings, dead_letter_topic="failures")) as cluster:

        @cluster.on(topic, each="node", name="refunds")
        def refund(cents: int) -> None:
            if is_broken:
                raise RejectRecord("a bad deploy")
            refunded.put(cents)

        for cents in (1, 2):
            cluster.publish(topic, cents)
        eventually(lambda: len(cluster.dead_letters().letters) == 2, within=WAIT)
        is_broken = False
        assert [cluster.requeue(number).seq for _ in range(2)] == [seq, seq]
        assert refunded.get(timeout=WAIT) == number

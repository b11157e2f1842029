"""A consumer gets its messages in the order in which the cluster has assigned them."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from coterie.sdk.holder import HolderLease
from coterie.state import watches
from coterie.state.limits import SetLimits
from coterie.state.messages import WatchOwned
from coterie.state.state import SharedState
from coterie.state.tasks.commands import Enqueue, decode_tasks
from coterie.testing import LocalCluster, run_delayed_tasks
from tests.support.cores.task_state import NOW, State
from tests.support.waiting import TIMEOUT, eventually


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(1) as local:
        yield local["n1"]


def received(cluster, count, *queues):
    """Return the data of so many messages, which one consumer prefetches together."""
    with cluster.consumer(prefetch=count) as consumer:
        for queue in queues:
            consumer.add(queue.name)
        return b"".join(consumer.get(TIMEOUT).data for _ in range(count))


def test_prefetched_messages_keep_their_priorities(cluster):
    queue = cluster.queue("urgent")
    for data, priority in ((b"d", -1), (b"b", 0), (b"c", 0), (b"a", 5)):
        queue.put(data, priority=priority)
    assert received(cluster, 4, queue) == b"abcd"


def test_prefetched_messages_of_two_queues_take_turns(cluster):
    for name in "aaabbb":
        cluster.queue(name).put(name.encode(), run_after=datetime.now(UTC) + timedelta(days=1))
    with cluster.consumer(prefetch=6) as consumer:
        consumer.add("a")
        consumer.add("b")
        eventually(lambda: [each.workers for each in cluster.status().tasks if each.name in "ab"] == [1, 1])
        run_delayed_tasks(cluster)
        assert b"".join(consumer.get(TIMEOUT).data for _ in range(6)) == b"ababab"


def test_no_message_overtakes_one_with_a_deadline(cluster):
    queue = cluster.queue("deadlines")
    for data, expires in ((b"a", "1h"), (b"b", None), (b"c", "1h"), (b"d", None)):
        queue.put(data, expires=expires)
    assert received(cluster, 4, queue) == b"abcd"


def test_no_message_overtakes_a_redelivered_one(cluster):
    queue = cluster.queue("again")
    for data in (b"a", b"b", b"c"):
        queue.put(data)
    assert received(cluster, 1, queue) == b"a"
    assert received(cluster, 3, queue) == b"abc"


def test_no_message_overtakes_one_whose_lease_is_confirmed_late(cluster, monkeypatch):
    answered = HolderLease.answered
    leases = []

    def first_is_late(lease, left, now):
        leases.append(lease)
        is_late = lease is leases[0] and leases.count(lease) < 4
        return answered(lease, None if is_late else left, now)

    monkeypatch.setattr(HolderLease, "answered", first_is_late)
    monkeypatch.setattr(watches, "MAX_WAITING", 2)  # the messages come in a snapshot, as on a new connection
    queue = cluster.queue("late")
    for data in (b"a", b"b", b"c"):
        queue.put(data)
    assert received(cluster, 3, queue) == b"abc"
    assert len(set(leases)) == 3


@pytest.mark.parametrize("restarted", [False, True])
@pytest.mark.parametrize("part_bytes", [1, 1 << 20])
def test_a_new_connection_gets_the_order_of_the_assignments(monkeypatch, restarted, part_bytes):
    monkeypatch.setattr(watches, "MAX_WAITING_BYTES", part_bytes)
    state = State()
    state.do(SetLimits())
    for task_id, priority in (("y", 0), ("x", 0), ("z", 1)):
        state.do(Enqueue(task_id, "mail", b"", time=NOW, priority=priority))
    state.work("p", 4)
    state.do(Enqueue("late", "mail", b"", time=NOW, priority=9))
    node = SimpleNamespace(state=SharedState.restored(state.snapshot()) if restarted else state)
    watch = watches.TaskWatch(WatchOwned("p", None, "task"), "n1", 0.0)
    parts = iter(lambda: watch.message(node), None)
    assert [task.id for part in parts for task in decode_tasks(part.tasks)] == ["z", "y", "x", "late"]

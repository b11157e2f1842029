"""A process with many slots for tasks spares a slow node."""

import msgpack
import pytest

from coterie.actors.errors import NoQuorum
from coterie.actors.runtime import LightFuture
from coterie.sdk.calls.core import Ending
from coterie.sdk.holder import Holder, HolderPorts, Item
from coterie.state.ownership import Owned
from coterie.state.tasks.commands import Outcome
from coterie.taskqueue.tasks.runs import TaskOptions
from tests.support.cores.task_process import Upgraded


def slowed_process():
    """Return a process with 200 slots, whose node has needed 20 s for a report."""
    process = Upgraded(TaskOptions("task", concurrency=200, ttl=600))
    process.give("first")
    assert process.works[-1].slots == 200
    process.runner.ended(process.begun[0], Ending(Outcome.SUCCEEDED))
    process.runner.flush()
    process.run(20.0)
    assert process.works[-1].slots == 32
    return process


def test_long_tasks_reach_their_concurrency_on_a_slow_node():
    process = slowed_process()
    for number in range(200):
        if number == process.works[-1].slots:
            process.run(0.2)
        assert number < process.works[-1].slots
        process.give(str(number))
    assert len(process.called) == 201


def test_an_idle_process_offers_all_its_slots_again():
    process = slowed_process()
    until = process.time + 35
    while process.runner.wake_at < until:
        process.run(process.runner.wake_at - process.time)
    assert process.works[-1].slots == 200


@pytest.mark.parametrize("error", [None, NoQuorum("stopping")], ids=["answering", "failing"])
def test_many_items_share_requests_and_each_lease_counts_from_its_question(error):
    now = 0.0
    reads = []

    def ask(read):
        reads.append((read, LightFuture()))
        return reads[-1][1]

    def left(question):
        return question[1] != "700" and 8.0

    holder = Holder(HolderPorts(lambda: now, ask, lambda future, then: future.on_done(lambda: then(future))))
    items = [Item(Owned("task", str(number), "p"), 10.0, lambda: now) for number in range(1000)]
    for item in items:
        holder.hold(item, 1, lambda held: None)
    now = 6.5
    holder.wake()
    assert len(reads) < 10
    now = 8.0
    for read, answer in reads:
        values = msgpack.unpackb(read.data)
        if error is not None:
            answer.fail(error)
        else:
            answer.set(msgpack.packb(left(values) if read.op == "held" else list(map(left, values))))
    is_answered = error is None
    assert items.pop(700).lost.is_set() == is_answered
    assert {(item.valid, item.lease.until) for item in items} == {(True, 14.5 if is_answered else 9.0)}

"""Where a new handler begins, and what many handlers cost."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from types import SimpleNamespace

import pytest

from coterie.actors.delivery.additional import AddHandler, OldRecords
from coterie.actors.delivery.consumer import Consumer
from coterie.actors.errors import Unreachable
from coterie.actors.messages import RegisterHandler
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.node.old_records import PATIENCE, OldRecordsFinder
from coterie.sdk.link.receivers import Handlers
from tests.support.cores.actors import actor_of
from tests.support.cores.publishing import arrive, numbers, publish
from tests.support.cores.replication import Notes, cluster
from tests.support.waiting import eventually


@pytest.fixture
def register():
    """A function that registers a handler, and returns the list of its records."""
    with contextlib.ExitStack() as stack:

        def start(node, name="new", each="process", topics="*", **more):
            ref = Notes.start()
            stack.callback(ref.stop)
            node.replication.add_handler(RegisterHandler(ref, name, each, "now", topics, **more))
            return actor_of(ref).seen

        yield start


@pytest.mark.parametrize(("slow_by", "expected"), [(0, [3, 4, 5]), (30, [2, 3, 4, 5]), (math.inf, [1, 2, 3, 4, 5])])
def test_a_new_handler_skips_only_what_is_older_on_the_slowest_clock(register, slow_by, expected):
    with cluster("n1") as (n1, _):
        now = time.time()
        n1.replication.set_old_records(OldRecords(100, {}, now - time.monotonic() - slow_by))
        seen = register(n1)
        for offset in (-60, -10, 60, -60, 60):  # the fourth would leave a hole
            arrive(n1, "t", now + offset, b"x")
        eventually(lambda: numbers(seen)[-1:] == [5])
        assert numbers(seen) == expected


def test_a_busy_delivery_actor_does_not_move_the_start_of_a_handler(register):
    with cluster("n1") as (n1, _):
        n1.replication.set_old_records(OldRecords(100, {}, time.time() - time.monotonic() + 60))
        free, now = threading.Event(), LightFuture()
        now.set()
        actor_of(n1.replication.delivery).when_done(now, lambda _: free.wait(30))
        seen = register(n1)
        written = time.time() + 0.002
        arrive(n1, "t", written, b"x")
        eventually(lambda: time.time() > written + 0.01)
        free.set()
        eventually(lambda: numbers(seen) == [1])


def test_the_time_of_a_record_is_irrelevant_once_the_node_has_caught_up(register):
    with cluster("n1") as (n1, _):
        n1.replication.set_old_records(OldRecords(0, {}, time.time() - time.monotonic()))
        seen = register(n1)
        arrive(n1, "t", 1.0, b"from a member with a wrong clock")
        eventually(lambda: numbers(seen) == [1])


@pytest.mark.parametrize("each", ["node", "process"])
def test_a_registration_that_arrives_late_gets_the_records_since_it_was_made(register, each):
    with cluster("n1") as (n1, _):
        now = time.time()
        n1.replication.set_old_records(OldRecords(0, {}, now - time.monotonic()))
        for age in (30, 20, 5):
            arrive(n1, "t", now - age, b"x")
        publish(n1, "t", b"x")
        seen = register(n1, each=each, since=now - 10)
        eventually(lambda: numbers(seen) == [3, 4])


@pytest.mark.parametrize("leaves", ["before", "after"])
def test_indexes_of_an_earlier_log_skip_nothing_once_the_node_has_joined_again(leaves):
    with cluster("n1") as (n1, _), contextlib.ExitStack() as stack:
        ref = Notes.start()
        stack.callback(ref.stop)
        publish(n1, "other", b"x")
        added = AddHandler(RegisterHandler(ref, "new", "process", "now", "t"), committed=1000)
        outside = Topology(in_quorum=False)
        for message in (outside, added) if leaves == "before" else (added, outside):
            n1.replication.delivery.ask(message)
        n1.replication.delivery.ask(Topology(in_quorum=True))
        publish(n1, "t", b"x")
        eventually(lambda: numbers(actor_of(ref).seen) == [1])


def test_a_process_tells_a_node_when_it_registered_a_handler_that_no_node_has_seen():
    offers, ref, before = [], Notes.start(), time.time()
    handlers = Handlers(lambda: None, None, {}, "data")
    handlers.register(RegisterHandler(ref, "new"), LightFuture())
    after = time.time()
    handlers.offer_all(SimpleNamespace(ask=lambda offer, answer: offers.append(offer)))
    ref.stop()
    assert before <= offers[0].handler.since <= after


def test_a_handler_continues_in_a_topic_that_it_gets_again(register):
    with cluster("n1") as (n1, _):
        first = register(n1, each="node", topics="a")
        publish(n1, "a", b"1")
        publish(n1, "b", b"1")
        eventually(lambda: [topic.delivered for topic in n1.view().topics if topic.topic == "a"] == [1])
        second = register(n1, each="node", topics="b")
        publish(n1, "a", b"2")
        eventually(lambda: [topic.delivered for topic in n1.view().topics if topic.topic == "b"] == [1] and second)
        third = register(n1, each="node", topics="a")
        eventually(lambda: third)
        assert (first, second, third) == ([("a", 1, b"1")], [("b", 1, b"1")], [("a", 2, b"2")])


def test_a_record_causes_no_work_for_the_handlers_of_other_topics(register, monkeypatch):
    with cluster("n1") as (n1, _):
        seen = [register(n1, f"f{n}", "node", f"t{n}") for n in range(50)]
        publish(n1, "t7", b"1")
        eventually(lambda: seen[7])
        visited, flush = set(), Consumer.flush
        monkeypatch.setattr(Consumer, "flush", lambda self: visited.add(self.name) or flush(self))
        publish(n1, "t7", b"2")
        eventually(lambda: len(seen[7]) == 2)
        assert visited == {"", "f7"}


def find(answers, later=0.0):
    """Return how far the slowest clock lags, if the members give these answers. n1 leads."""

    def ask(address, timeout):
        future, answer = LightFuture(), answers[address]
        future.fail(answer) if isinstance(answer, Exception) else future.set(time.time() - answer)
        return future

    found, topology = [], Topology(leader_id="n1", grpc_addr={node: node for node in answers})
    finder = OldRecordsFinder("me", ask, lambda: topology, lambda future, then: future.on_done(lambda: then(future)), found.append)
    finder.begin(7, {})
    if later:
        assert not found
        now = time.monotonic() + later
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("coterie.node.old_records.time", SimpleNamespace(monotonic=lambda: now, time=time.time))
            finder.on_wake(now)
    (old,) = found
    return time.time() - time.monotonic() - old.clock


def test_the_slowest_clock_among_the_members_that_answer_counts():
    assert find({"n1": 100, "n2": 3000, "n3": Unreachable("down")}) == pytest.approx(3000, abs=10)
    assert find({"n1": -3000}) == pytest.approx(0, abs=10)


def test_no_record_is_old_if_a_clock_stays_unknown():
    assert find({"n1": Unreachable("down"), "n2": 0}, later=PATIENCE) == math.inf

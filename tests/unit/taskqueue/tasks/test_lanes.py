"""Quick attempts that follow each other in one slot. The tests play the node and the thread."""

import msgspec
import pytest

from coterie.actors.runtime import LightFuture, presence
from coterie.sdk.calls.core import Ending, TaskOptions
from coterie.sdk.calls.run import Run
from coterie.state.messages import TaskChanges
from coterie.state.tasks.commands import THREADS, Assignment, EndAttempt, NoteAttempt, Outcome, Progress, TaskRecord
from tests.support.cores.task_process import Upgraded

SUCCESS = Ending(Outcome.SUCCEEDED)


class Quick(Upgraded):
    """A process whose function has proved quick.

    Attributes:
        lanes: Those that have got a thread, in order.
    """

    def __init__(self, concurrency=4, pools=()):
        super().__init__(TaskOptions("task", concurrency, shared=bool(pools)), pools=pools)
        for number in range(32):
            self.give(f"early{number}")
            self.finish(self.begun[-1])
        self.run(0.03)
        self.ends.clear()
        self.lanes = []
        self.runner.ports = self.runner.ports._replace(start=lambda attempt: self.lanes.append(attempt.lane))

    def send(self, ids, lost=(), reserved=True, special=None, **run):
        """Assign tasks in one message. `special` has further fields for the task "c"."""
        assignment = Assignment("n1", "p", 100, 10.0, 0.0, 0, reserved=reserved, **run)
        tasks = [TaskRecord(100, each, "task", b"", "running", 0, 0, attempt=1, run=assignment) for each in ids]
        tasks = [msgspec.structs.replace(task, **special) if special and task.id == "c" else task for task in tasks]
        self.runs.changed(TaskChanges(msgspec.msgpack.encode(tasks), [("task", each) for each in lost], False))
        self.run(0.0)

    def perform(self, lane, ending=SUCCESS):
        """End the function that runs in a lane. Returns the attempt that follows it."""
        if (following := lane.advance(ending)) is not None:
            assert following.enter()
            return following
        self.runs.ended(lane, ending)
        self.run(0.0)
        return None

    def drain(self, lane):
        while self.perform(lane):
            pass

    @property
    def firsts(self):
        return [lane.first.task.id for lane in self.lanes]

    @property
    def reported(self):
        self.run(0.021)
        return {each.id: each.cause or each.ending for each in self.ends if isinstance(each, EndAttempt)}


@pytest.fixture
def process():
    """A process that has finished "a", and performs "b" while "c" and "d" wait in its lane."""
    process = Quick()
    process.send("abcd")
    assert process.perform(process.lanes[0]).task.id == "b"
    return process


def test_quick_tasks_share_one_thread_and_each_is_reported_once(process):
    process.drain(process.lanes[0])
    assert process.reported == dict.fromkeys("abcd", "succeeded")
    assert (process.firsts, len(process.ends), process.runs.settled) == (["a"], 4, True)


def test_a_task_that_blocks_keeps_only_its_own_slot_and_records_its_start(process):
    assert process.runner.wake_at <= process.time + 0.005
    process.run(0.005)
    assert process.firsts == ["a", "c"]
    process.drain(process.lanes[1])
    process.run(0.1)
    assert NoteAttempt("b", 100, "begun") in process.ends
    assert process.reported == dict.fromkeys("acd", "succeeded")
    assert process.perform(process.lanes[0]) is None
    assert process.reported["b"] == "succeeded"


def test_tasks_that_all_turn_slow_use_all_slots_within_ten_milliseconds_and_no_more():
    process = Quick()
    process.send("abcdef")
    process.run(0.005)
    process.run(0.005)
    assert process.firsts == ["a", "b", "c", "d"]
    process.run(0.02)
    assert len(process.lanes) == 4


def test_a_lane_begins_no_task_after_its_time_although_the_runner_is_late(process):
    process.time += 0.005
    assert process.lanes[0].advance(SUCCESS) is None


def test_a_failure_in_a_lane_concerns_no_other_task(process):
    assert process.perform(process.lanes[0], Ending(Outcome.RAISED, error="no")) is None
    process.drain(process.lanes[1])
    assert process.reported == {"a": "succeeded", "b": "raised", "c": "succeeded", "d": "succeeded"}


def test_a_cancel_finds_each_task_of_a_lane_where_it_is(process):
    running = process.lanes[0].current
    process.send("abc", cancelled=True)
    assert running.interrupted.done
    assert process.perform(process.lanes[0], SUCCESS._replace(warned=True)) is None
    process.drain(process.lanes[1])
    assert process.reported == {"a": "succeeded", "b": "stopped", "c": "unstarted", "d": "succeeded"}


def test_a_loss_finds_each_task_of_a_lane_where_it_is(process):
    running = process.lanes[0].current
    process.send("", lost="bc")
    assert not running.valid
    assert process.perform(process.lanes[0]) is None
    process.drain(process.lanes[1])
    assert process.reported == {"a": "succeeded", "b": "stopped", "c": "unstarted", "d": "succeeded"}


def test_a_stop_waits_for_the_running_task_of_a_lane_and_hands_back_the_others(process):
    process.runner.hand_over(left := LightFuture())
    assert (process.reported, left.done) == ({"a": "succeeded", "c": "unstarted", "d": "unstarted"}, False)
    assert process.perform(process.lanes[0]) is None
    assert (process.reported["b"], left.done) == ("succeeded", True)


def test_the_progress_of_a_follower_arrives_before_its_ending(process):
    process.runs.progress(process.lanes[0].current, Progress(1, 2))
    process.perform(process.lanes[0])
    assert process.reported["b"] == "succeeded"
    assert [type(each) for each in process.ends if each.id == "b"] == [NoteAttempt, EndAttempt]


def test_the_progress_of_a_long_task_closes_no_lane_beside_it():
    process = Quick()
    process.give("long")
    process.send("abc")
    process.runs.progress(process.lanes[0].first, Progress(1, 2))
    assert process.perform(process.lanes[1]).task.id == "b"


def test_a_follower_that_waits_for_a_task_frees_its_share_of_the_threads():
    process = Quick(pools=[(THREADS, 1)])
    process.send("abc")
    process.runs.waits(process.perform(process.lanes[0]), "other")
    process.run(0.0)
    assert process.firsts == ["a", "c"]


def test_a_follower_shares_the_blame_for_a_freeze_with_a_task_that_times_out():
    process = Quick()
    process.give("timed", timeout=1.0)
    process.send("abc")
    process.perform(process.lanes[1])
    process.run(0.005)
    process.drain(process.lanes[2])
    process.run(2.0)
    assert process.reported["timed"] == Outcome.THAWED.cause


def test_a_cancel_reaches_a_follower_whose_call_is_not_prepared_yet(process):
    follower = process.lanes[0].current
    process.send("b", cancelled=True)
    run = Run("b", 1, follower.token, follower, lambda item: True)
    follower.show_in(run)
    cancels = []
    run._began_async(lambda: cancels.append("b"))
    assert (bool(run.stopping), cancels) == (True, ["b"])


def test_a_task_that_needs_a_new_lease_asks_for_it_before_it_joins_a_lane():
    process = Quick()
    process.send("a")
    process.drain(process.lanes[0])
    process.send("bc")  # A token that is not the newest may belong to an attempt that has ended.
    assert process.firsts == ["a", "b", "c"]


def test_a_follower_that_had_a_slot_leaves_proof_only_when_it_is_called(tmp_path):
    presence.announce(tmp_path, "p")
    try:
        process = Quick()
        process.send("abc", reserved=False)
        process.perform(process.lanes[0])
        assert [presence.has_begun(tmp_path, "p", each, 100) for each in "abc"] == [True, True, False]
    finally:
        presence.withdraw("p")


def test_a_killed_process_repeats_at_most_42_tasks_while_its_node_answers():
    process = Quick()
    process.send([str(number) for number in range(128)])
    unreported = []
    for finished in range(1, 129):
        unreported.append(finished - len(process.ends))
        process.perform(process.lanes[-1])
    assert (max(unreported), len(process.reported)) == (42, 128)


@pytest.mark.parametrize("special", [{"key": "k"}, {"priority": 1}, {"expires": 10**12}], ids=str)
def test_a_task_with_rules_for_its_start_follows_no_other_and_keeps_its_place(special):
    process = Quick(concurrency=1)
    process.send("abcde", special=special)
    for lane in process.lanes:
        process.drain(lane)
    assert (process.firsts, list(process.reported)) == (["a", "c", "d"], list("abcde"))

"""Which attempts a process begins. The tests play its node and its clock."""

import msgspec
import pytest

from coterie.actors.runtime import LightFuture, presence
from coterie.sdk.calls.core import STOPPED, Ending, Execution
from coterie.state.messages import TaskChanges
from coterie.state.ownership import Owned
from coterie.state.tasks.commands import (
    CHILDREN,
    LEAVING,
    THREADS,
    EndAttempt,
    NoteAttempt,
    Outcome,
    Progress,
)
from coterie.taskqueue.tasks.runs import TaskOptions
from tests.support.cores.task_process import Process, Upgraded


def test_a_task_is_sent_back_while_an_overdue_function_uses_its_slot():
    """The end of the attempt may reach the log before the lower number of slots."""
    process = Process()
    process.assign("slow", 5, timeout=1.0)
    process.run(1.0)
    process.assign("next", 6)
    assert [each.task.id for each in process.begun] == ["slow"]
    assert [each.id for each in process.ends] == ["slow"]  # not at once, or the task would circle at full speed
    process.run(0.25)
    assert [each[:3] for each in process.ends[1:]] == [EndAttempt("next", 6, "stopped")[:3]]

    process.runner.ended(process.begun[0], Ending(Outcome.SUCCEEDED))
    process.assign("next", 7)
    assert [each.task.id for each in process.begun] == ["slow", "next"]


def test_a_finished_attempt_does_not_run_again_when_a_restarted_node_replays_it():
    process = Process()
    process.assign("once", 5)
    process.runner.ended(process.begun[0], Ending(Outcome.SUCCEEDED))
    process.run(0.0)

    process.held = None  # the node has lost its latest commands, and has no leader yet
    process.runs.changed(TaskChanges(msgspec.msgpack.encode([]), (), True))
    process.assign("once", 5)
    process.held = False
    process.run(0.2)
    assert len(process.begun) == 1


def test_attempts_that_begin_together_share_a_report_but_a_slow_one_hardly_delays_it():
    process = Process()
    process.runs.add(TaskOptions("task", concurrency=3))
    for token, task_id in enumerate(("a", "b", "slow"), 5):
        process.assign(task_id, token)
    for attempt in process.begun[:2]:
        process.runner.ended(attempt, Ending(Outcome.SUCCEEDED))
        process.run(0.0)
    assert process.ends == []
    assert process.runner.wake_at <= process.time + 0.002
    process.run(0.002)
    assert [each.id for each in process.ends] == ["a", "b"]


def test_a_stopping_process_that_still_gets_tasks_withdraws_again():
    """A restore, or a command that arrives late, can bring its registration back."""
    process = Process()
    process.answers = 3
    process.runner.hand_over(LightFuture())
    process.run(0.0)
    process.assign("late", 5)
    assert process.slots == [1, LEAVING, LEAVING]
    assert not process.begun


def test_a_repeat_is_called_only_after_the_log_has_its_start():
    process = Upgraded()
    process.runner.ports = process.runner.ports._replace(start=lambda attempt: process.begun.append(list(process.ends)))
    process.give("repeat", confirm=True)
    assert process.begun == [[NoteAttempt("repeat", 11, "begun")]]


def test_each_attempt_leaves_proof_of_its_call_unless_it_is_a_reserve(tmp_path):
    presence.announce(tmp_path, "p")
    try:
        process = Upgraded(TaskOptions("task"))
        for task_id in ("first", "second", "reserve"):
            process.give(task_id, reserved=task_id == "reserve")
        assert [presence.has_begun(tmp_path, "p", each.task.id, each.token) for each in process.begun] == [True, True, False]
        assert not presence.has_begun(tmp_path, "p", *presence.STOP)
        process.runner.leave()
        assert presence.has_begun(tmp_path, "p", *presence.STOP)
    finally:
        presence.withdraw("p")


def test_a_task_of_an_unknown_name_is_left_to_whoever_has_registered_it():
    process = Upgraded()
    process.give("message", "celery:default")
    assert (process.called, process.endings) == ([], [])


def signal_server(process):
    process.runner.ports = process.runner.ports._replace(signalled=lambda: True)


def pass_timeout(process):
    process.time += 1.0  # the function's thread notices before the runner does


INCIDENTS = {
    "nothing": lambda process: None,
    "stop": lambda process: process.runner.leave(),
    "signal": signal_server,
    "timeout": pass_timeout,
    "loss": lambda process: process.runner.holder.lose(process.begun[0], "its lease has ended"),
    "cancel": lambda process: process.runs._cancel(process.begun[0], force=False),
}


@pytest.mark.parametrize(
    ("incidents", "own", "ending"),
    [
        ("nothing", "raised", "raised"),
        ("stop", "raised", "stopped"),
        ("stop", "rejected", "stopped"),
        ("stop", "succeeded", "succeeded"),
        ("stop timeout", "succeeded", "stopped"),
        ("signal", "raised", "postponed"),
        ("signal", "succeeded", "succeeded"),
        ("timeout", "succeeded", "raised"),
        ("loss", "succeeded", "stopped"),
        ("loss timeout", "raised", "stopped"),
        ("cancel", "rejected", "stopped"),
        ("cancel timeout", "succeeded", "stopped"),
    ],
)
def test_a_function_learns_the_ending_that_the_cluster_gets(incidents, own, ending):
    process = Upgraded()
    process.give("a", timeout=1.0)
    for incident in incidents.split():
        INCIDENTS[incident](process)
    learnt = process.begun[0].judge(Ending(Outcome[own.upper()])) or Ending(Outcome[own.upper()])
    process.runner.ended(process.begun[0], Ending(Outcome[own.upper()]))
    assert [learnt.outcome.ending] == process.endings == [ending]


def test_neither_a_timeout_nor_a_stop_changes_an_ending_that_the_function_has_learnt():
    process = Upgraded()
    process.give("a", timeout=1.0)
    assert process.begun[0].judge(Ending(Outcome.REJECTED)) is None
    process.run(2.0)  # its hooks are slow
    process.runner.leave()
    process.runner.ended(process.begun[0], Ending(Outcome.REJECTED))
    assert process.endings == ["rejected"]


@pytest.mark.parametrize(("incident", "ending"), [("timeout", "raised"), ("stop", "stopped"), ("signal", "postponed")])
def test_a_hook_that_fails_after_a_success_uses_a_retry_unless_the_worker_stops(incident, ending):
    process = Upgraded(TaskOptions("task"))
    process.give("a", timeout=0.1)
    process.give("neighbour")
    assert process.begun[0].judge(Ending(Outcome.SUCCEEDED)) is None
    INCIDENTS[incident](process)
    process.runner.ended(process.begun[0], Ending(Outcome.RAISED))
    assert (process.endings, process.causes) == ([ending], [])


@pytest.mark.parametrize(("retries", "announced"), [(0, 1), (1, 0)])
def test_a_process_announces_a_final_failure_by_the_retries_of_the_cluster(retries, announced):
    process, errors = Upgraded(TaskOptions("task", retries=1 - retries)), []
    process.give("a", timeout=1.0, retries=retries)
    process.begun[0].on_last_timeout = errors.append
    process.run(1.0)
    assert (len(errors), process.begun[0].call.options.retries) == (announced, retries)


@pytest.mark.parametrize(
    ("incident", "excused"),
    [(INCIDENTS["nothing"], False), (signal_server, True), (lambda process: process.begun[0].judge(Ending(Outcome.SUCCEEDED)), True)],
    ids=["timeout", "signal", "slow hooks"],
)
def test_the_cluster_learns_whether_an_overdue_attempt_has_failed(incident, excused):
    process = Upgraded(TaskOptions("task", process=True), pools=[(CHILDREN, 1)])
    process.give("a", timeout=1.0)
    incident(process)
    process.run(1.0)
    assert [bool(each.text) for each in process.ends if each.event == "overdue"] == [excused]


def test_a_timeout_before_a_stop_uses_a_retry():
    process = Upgraded(TaskOptions("task", process=True, grace=0.0), pools=[(CHILDREN, 1)])
    process.give("a", timeout=1.0)
    process.run(1.0)
    process.runner.hand_over(LightFuture())
    process.run(0.0)
    assert process.begun[0].judge(STOPPED).outcome is Outcome.RAISED
    assert process.endings == ["raised"]


def test_a_tight_loop_of_reports_costs_few_commands_and_the_last_one_arrives():
    process = Upgraded()
    process.give("a")
    for done in range(1, 1001):
        process.runs.progress(process.begun[0], Progress(done, 1000))
        process.run(0.001)
    process.finish(process.begun[0])
    process.run(0.01)
    reports = [each.done for each in process.ends if isinstance(each, NoteAttempt)]
    assert len(reports) <= 4 and reports[-1] == 1000 and isinstance(process.ends[-1], EndAttempt)


def test_a_reserve_exists_only_while_attempts_are_short_and_goes_back_behind_a_slow_one():
    process = Upgraded()
    for number in range(32):
        process.give(str(number))
        process.run(0.001)
        process.finish(process.begun[-1])
    assert process.works[-1].ahead > 10
    for task_id in ("short", "slow", "behind"):
        process.give(task_id, reserved=task_id != "short")
    process.finish(process.begun[-1])
    process.run(0.1)
    process.run(0.01)
    assert (process.called[32:], process.causes, process.works[-1].ahead) == (["short", "slow"], [("behind", "unstarted")], 0)


def test_a_waiting_parent_frees_its_share_but_counts_towards_its_concurrency():
    process = Upgraded(TaskOptions("parent", 1, shared=True), TaskOptions("child", shared=True), pools=[(THREADS, 1)])
    process.give("parent", "parent")
    process.runs.waits(process.begun[0], "child")
    process.give("another parent", "parent")
    process.give("child", "child")
    assert (process.called, process.works[-1].pool_slots) == (["parent", "child"], 2)
    assert {each.slots for each in process.works if each.task == "parent"} == {1}
    process.runs.resumes(process.begun[0])
    process.run(0.0)
    assert process.works[-1].pool_slots == 1


def test_a_task_lends_its_slot_unless_a_borrower_waits_too_and_never_to_a_reserve():
    process = Upgraded(TaskOptions("task", 1, shared=True), pools=[(THREADS, 8)])

    def wait(attempt, *wanted):
        attempt.wanted = wanted
        process.runs.waits(attempt, "task")
        process.run(0.0)
        return process.works[-1].slots, process.works[-1].lent, process.works[-1].awaited

    process.give("parent")
    assert wait(process.begun[0], "first", "second") == (2, 1, ["second", "first"])
    process.give("reserve", reserved=True)
    process.give("second")
    assert process.called == ["parent", "second"]
    assert wait(process.begun[1], "parent", "grandchild") == (3, 2, ["grandchild", "parent"])
    process.finish(process.begun[1])
    assert process.works[-1].awaited == ["second", "first"]


def test_a_function_for_child_processes_has_slots_only_while_children_are_ready():
    process = Upgraded(TaskOptions("ocr", process=True))
    assert (process.works[-1].pool, process.works[-1].pool_slots) == (CHILDREN, 0)
    process.give("early", "ocr")
    assert not process.called
    process.runs.set_pool(CHILDREN, 1)
    process.run(0.0)
    assert (process.called, process.works[-1].pool_slots) == (["early"], 1)


def test_short_tasks_in_children_get_a_reserve_when_all_children_are_busy():
    process = Upgraded(TaskOptions("task", concurrency=4, process=True), pools=[(CHILDREN, 2)])
    for number in range(32):
        process.give(str(number))
        process.run(0.001)
        process.finish(process.begun[-1])
    assert (process.works[-1].slots, process.works[-1].ahead > 0) == (2, True)
    process.run(2.0)
    assert (process.works[-1].slots, process.works[-1].ahead) == (4, 0)


def test_a_task_that_seems_expired_is_called_only_if_the_leader_sends_it_again():
    process = Upgraded()
    process.give("late", expires=1)
    assert (process.called, process.causes) == ([], [("late", "expired")])
    process.give("late", expires=1)
    assert process.called == ["late"]


def test_a_coroutine_that_expires_behind_a_blocked_event_loop_is_not_called():
    process = Upgraded(TaskOptions("task", on_loop=True))
    process.give("late", expires=101_000, confirm=True)
    process.run(2.0)
    assert not process.begun[0].enter()


def test_a_coroutine_has_begun_only_when_its_event_loop_has_called_it():
    """Otherwise a process that is killed for its blocked loop would cost the task a retry."""
    process = Upgraded(TaskOptions("task", on_loop=True))
    process.give("a")
    process.run(1.0)
    assert process.ends == []
    assert process.begun[0].enter()
    process.run(0.1)
    assert process.ends == [NoteAttempt("a", 11, "begun")]


def test_the_retries_of_a_task_that_keeps_hanging_leave_the_last_slot_to_others():
    process = Upgraded(TaskOptions("task", concurrency=4))
    for failures in range(4):
        process.give("hangs", timeout=1.0, failures=failures)
        process.run(1.0)
    assert process.endings == ["raised", "raised", "raised", "stopped"]
    assert (process.works[-1].slots, len(process.works[-1].overdue)) == (1, 3)
    process.give("healthy")
    assert process.called == ["hangs", "hangs", "hangs", "healthy"]


def test_a_freeze_after_the_other_tasks_have_ended_is_a_timeout_of_its_own():
    process = Upgraded(TaskOptions("task", concurrency=4))
    process.give("freezer", timeout=1.0)
    process.give("short")
    process.finish(process.begun[1])
    process.run(3.0)
    assert (process.endings, process.causes) == (["succeeded", "raised"], [])


def test_timeouts_during_a_freeze_with_several_tasks_are_reported_as_such():
    process = Upgraded(TaskOptions("task", concurrency=4))
    process.give("innocent", timeout=1.0)
    process.give("freezer")
    process.run(3.0)
    assert process.causes == [("innocent", "frozen")]


def test_a_timeout_during_a_freeze_beside_a_job_uses_no_retry():
    process = Upgraded()
    process.give("innocent", timeout=1.0)
    process.runner.start(Execution(process.runs, Owned("run", "job", "p"), 10.0, process.runner.now, 10.0))
    process.run(3.0)
    assert process.causes == [("innocent", "frozen")]


def test_endings_of_a_stream_of_short_tasks_wait_for_each_other_but_a_lone_one_does_not():
    process = Upgraded(TaskOptions("task", concurrency=8))
    for number in range(32):
        process.give(str(number))
        process.finish(process.begun[-1])
        assert process.ends[-1].id == str(number)
    for task_id in "abc":
        process.give(task_id)
    for attempt in process.begun[-3:]:
        process.finish(attempt)
    process.run(0.01)
    assert len(process.ends) == 32
    process.run(0.011)
    assert [each.id for each in process.ends[32:]] == ["a", "b", "c"]


def test_a_process_that_gets_the_task_of_another_module_hands_it_back_and_registers_again():
    """The state has dropped the module of a registration that it applied before format 15."""
    process = Upgraded(TaskOptions("remove", module="files.tasks"))
    process.works.clear()
    process.give("a", "remove", module="accounts.tasks")
    process.run(0.01)
    assert (process.called, process.causes) == ([], [("a", "unstarted")])
    assert [each.module for each in process.works] == ["files.tasks"]

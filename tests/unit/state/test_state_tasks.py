"""Tasks in the shared state: assignment, order, retries, limits and snapshots."""

from __future__ import annotations

import random

import pytest

from coterie.state.commands import NOTHING, BeginTerm, Counted, Done, EndProcess, ExpireLeases, Refused, Taken
from coterie.state.limits import SetLimits
from coterie.state.tasks.commands import LEAVING, TASK_OVERHEAD, AdvanceTasks, ChangeTasks, EndAttempt, Enqueue, SetTaskPolicy, Work
from tests.support.cores.task_state import HOUR, NOW, State


@pytest.fixture(params=[5, 7, 8], ids="format {}".format)
def state(request):
    state = State()
    if request.param == 7:
        state.do(SetTaskPolicy())
    elif request.param == 8:
        state.do(SetLimits())
    return state


@pytest.fixture
def old():
    """A state of format 5, whose rules for deaths and budgets differ from today's."""
    return State()


def test_a_task_starts_with_the_command_that_enqueues_it(state):
    state.work()
    token = state.revision + 1
    assert state.enqueue("a") == Done(token)
    assert state.tasks.running["a"].run.token == token


def test_a_process_gets_tasks_only_for_free_slots_and_in_order(state):
    state.enqueue(*"abcde")
    state.work("p", 2)
    state.work("q", 1)
    assert state.running == {"a": "p", "b": "p", "c": "q"}
    state.end("c")
    state.end("d")
    assert state.running == {"a": "p", "b": "p", "e": "q"}, "no task waits behind the slow ones of p"


def test_the_limit_holds_in_the_whole_cluster(state):
    state.work("p", 5, limit=3)
    state.work("q", 5, limit=3)
    state.enqueue(*"abcde")
    assert state.running == {"a": "p", "b": "q", "c": "p"}


def test_tasks_of_a_key_run_one_at_a_time_even_with_different_names(state):
    state.work(slots=5)
    state.work(slots=5, name="charge")
    state.enqueue("a", key="k", name="charge")
    state.enqueue("b", "c", key="k")
    state.enqueue("other", key="l")
    assert set(state.running) == {"a", "other"}
    state.end("a")
    assert set(state.running) == {"b", "other"}


def test_a_retry_keeps_its_id_and_holds_back_only_its_key(state):
    state.work()
    state.enqueue("a", "b", key="k")
    state.enqueue("other")
    state.end("a", "raised", due=NOW + 1000)
    assert (set(state.running), state.enqueue("a")) == ({"other"}, NOTHING)
    state.end("other")
    assert not state.running and state.tasks.advance_at == NOW + 1000
    state.do(AdvanceTasks(NOW + 1000))
    assert state.tasks.running["a"].attempt == 2


def test_the_notes_of_a_failed_attempt_stay_until_other_notes_or_a_result_replace_them(state):
    state.work()
    state.enqueue("a")
    seen = []
    for ending, data in (("raised", b"first"), ("stopped", b""), ("postponed", b"second"), ("succeeded", b"")):
        state.do(EndAttempt("a", state.tasks.running["a"].run.token, ending, data, time=NOW))
        seen.append(state.tasks.records["a"].result)
    assert seen == [b"first", b"first", b"second", b""]
    assert (state.tasks.open_bytes, state.tasks.result_bytes, state.tasks.failed_bytes) == (0, TASK_OVERHEAD + 1, 0)


def test_a_delayed_task_has_no_owner_and_joins_its_key_when_it_is_due(state):
    state.work()
    state.enqueue("late", key="k", due=NOW + HOUR)
    state.enqueue("a", "b", key="k")
    state.do(AdvanceTasks(NOW + HOUR - 1))
    assert state.state("late") == "delayed" and [each.name for each in state.ownership.of_process("n1", "p")] == ["a", "mail"]
    state.do(AdvanceTasks(NOW + HOUR))
    state.end("a")
    assert set(state.running) == {"b"}


def test_an_id_protects_a_task_until_its_result_is_forgotten(state):
    state.work(keep=1000)
    state.enqueue("a")
    state.end("a")
    assert (state.enqueue("a"), state.enqueue("a", name="other")) == (NOTHING, Taken("mail"))
    state.do(AdvanceTasks(NOW))
    state.do(AdvanceTasks(NOW + 1000))
    assert state.enqueue("a") != NOTHING


def test_in_format_5_a_death_is_an_attempt_but_a_planned_stop_is_not(old):
    old.enqueue("a")
    for process in "pqr":
        old.work(process, retries=1)
        old.work(process, LEAVING)
        old.do(EndProcess("n1", process))
    for process in "st":
        old.work(process, retries=1)
        assert old.running == {"a": process}
        old.do(EndProcess("n1", process))
    task = old.tasks.records["a"]
    assert (task.state, task.attempt, task.arguments, task.error) == (
        "failed",
        5,
        b"arguments",
        "its process on n1 died during the attempt",
    )


def test_in_format_5_a_task_that_went_to_a_silent_host_runs_although_it_has_no_retries(old):
    old.do(BeginTerm(1))
    old.enqueue("a")
    for expected in ("waiting", "failed"):
        old.work(retries=0)
        old.do(ExpireLeases(1, old.revision, {"n1": 10.0}))
        assert old.state("a") == expected


def test_an_old_attempt_can_not_end_a_later_one(state):
    state.work()
    state.enqueue("a")
    token = state.tasks.running["a"].run.token
    state.end("a", "stopped")
    assert state.do(EndAttempt("a", token, "succeeded")) == NOTHING and state.state("a") == "running"


def test_in_format_5_a_hung_attempt_takes_its_process_out_of_service(old):
    old.work("paused")
    old.enqueue("a")
    old.end("a", "hung")
    assert (old.running, old.tasks.records["a"].failures) == ({}, 1)


def test_operators_pause_cancel_retry_and_delete(state):
    state.work(retries=0)
    state.enqueue("a", "b", "c", key="k")
    assert state.do(ChangeTasks("cancel", "b")) == Counted(1)
    assert state.do(ChangeTasks("pause", name="mail")) == Counted(1)
    state.end("a", "raised")
    assert state.do(ChangeTasks("retry", name="mail")) == Counted(1) and not state.running
    state.do(ChangeTasks("resume"))
    assert state.do(ChangeTasks("cancel", "c")) == state.do(ChangeTasks("delete", "c")) == Counted(0), "it runs"
    state.end("c", "raised")
    state.end("a", "rejected")
    assert [state.state(each) for each in "abc"] == ["failed", "cancelled", "cancelled"]
    assert state.do(ChangeTasks("delete")) == Counted(1) and "a" not in state.tasks.records


def test_a_full_queue_refuses_new_tasks_and_goes_on(state):
    state.limit(backlog_bytes=2 * (TASK_OVERHEAD + 10))
    state.work()
    assert isinstance(state.enqueue("a", "b", "c"), Refused)
    state.end("a")
    assert isinstance(state.enqueue("c"), Done)


def test_in_format_5_results_go_before_failed_tasks(old):
    old.limit(ended_bytes=2 * (TASK_OVERHEAD + 10))
    old.work()
    kept = []
    for name, ending in zip("abcde", ("rejected", "succeeded", "succeeded", "rejected", "rejected"), strict=True):
        old.enqueue(name)
        old.end(name, ending)
        kept.append("".join(old.tasks.records))
    assert kept == ["a", "ab", "ac", "ad", "de"] and old.tasks.queues["mail"].totals["dropped"] == 1


def random_command(rng, state):
    time, name, process, task_id = NOW + state.revision * 100, rng.choice("xy"), rng.choice("pq"), str(rng.randrange(40))
    kind = rng.choices(("enqueue", "end", "work", "die", "advance", "change"), (8, 8, 2, 1, 2, 2))[0]
    if kind == "end" and state.tasks.running:
        task = state.tasks.running[rng.choice(sorted(state.tasks.running))]
        ending = rng.choice(("succeeded", "raised", "raised", "rejected", "postponed", "stopped", "hung"))
        return EndAttempt(task.id, task.run.token, ending, b"", "", time + rng.choice((0, 500)), time)
    if kind == "work":
        return Work(name, "n1", process, rng.randint(1, 3), 10.0, 0.0, rng.choice((0, 3)), 1, rng.choice((0, 2000)), time)
    if kind == "change":
        return ChangeTasks(
            rng.choice(("cancel", "retry", "delete", "hasten", "pause", "resume", "resume")), rng.choice(("", task_id)), "", time
        )
    if kind in ("die", "advance"):
        return EndProcess("n1", process, time) if kind == "die" else AdvanceTasks(time)
    return Enqueue(task_id, name, b"", rng.choice(("", "k", "l")), time + rng.choice((0, 0, 900)), time)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.ci
def test_a_state_from_a_snapshot_continues_like_the_original(seed):
    rng, state, copy = random.Random(seed), State(), State()
    for step in range(400):
        if step % 7 == 0:
            copy = State.restored(state.snapshot())
        command = random_command(rng, state)
        assert state.do(command) == copy.do(command)
        assert list(state.snapshot()) == list(copy.snapshot())
        keys = [task.key for task in state.tasks.running.values() if task.key]
        assert len(keys) == len(set(keys))
    assert sum(queue.totals["started"] for queue in state.tasks.queues.values()) > 20

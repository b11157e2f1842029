"""The rules for tasks in the state machine, and their beginning after an earlier format."""

from __future__ import annotations

import random
import sys

import pytest

from coterie.actors.errors import InvalidRequest
from coterie.state.codec import encode
from coterie.state.commands import NOTHING, BeginTerm, Counted, EndProcess, ExpireLeases, Refused
from coterie.state.tasks.base import TaskTrouble
from coterie.state.tasks.commands import (
    HOOK_PREFIX,
    LEAVING,
    MAX_DECLINED,
    MAX_STEP,
    TASK_OVERHEAD,
    AdvanceTasks,
    ChangeTasks,
    EndAttempt,
    Enqueue,
    NoteAttempt,
    SetTaskPolicy,
    UpgradeTasks,
    Work,
    decode_task,
)
from tests.support.cores.task_state import HOUR, NOW, State

POLICY = SetTaskPolicy()


class Upgraded(State):
    time = NOW

    def work(self, process="p", slots=1, name="mail", function="shop.mail", **more):
        return self.do(Work(name, "n1", process, slots, 10.0, time=self.time, function=function, **more))

    def add(self, *ids, name="mail", **more):
        return [self.do(Enqueue(each, name, b"arguments", time=self.time, **more)) for each in ids][-1]

    def task(self, task_id):
        return self.tasks.records[task_id]

    def end(self, task_id, ending="succeeded", cause="", error="", pause=0, time=None):
        time = time or self.time
        return self.do(EndAttempt(task_id, self.task(task_id).run.token, ending, b"", error, time + pause, time, cause))

    def note(self, *ids, event="begun"):
        for task_id in ids:
            self.do(NoteAttempt(task_id, self.task(task_id).run.token, event, self.time))

    def die(self, process="p"):
        self.do(EndProcess("n1", process, self.time))

    def wait(self, milliseconds):
        """Let time pass, after the leader has timed what has just begun."""
        self.do(AdvanceTasks(self.time))
        self.time += milliseconds
        self.do(AdvanceTasks(self.time))


@pytest.fixture
def state():
    state = Upgraded()
    state.do(POLICY)
    state.do(BeginTerm(1))
    return state


# -- the format ---------------------------------------------------------------------------------------------------------------------


def test_format_5_ignores_what_is_optional_and_refuses_the_rest():
    state, plain = Upgraded(), State()
    state.work(pool="threads", pool_slots=0)
    state.add("a", label="shop.mail", headers={"baggage": "a=b"})
    plain.work()
    plain.enqueue("a")
    assert list(state.snapshot()) == list(plain.snapshot())
    for option in ({"priority": 1}, {"headers": {"tenant": "a"}}, {"expires": NOW}, {"timeout": 1.0}, {"queue": "ocr"}):
        assert isinstance(state.add("b", **option), Refused)


@pytest.mark.parametrize(
    "option",
    [
        {"priority": 101},
        {"label": "x" * 256},
        {"headers": {"a": 1}},
        {"headers": {"a": "x" * 20_000}},
        {"headers": dict.fromkeys(map(str, range(33)), "")},
    ],
)
def test_options_beyond_their_limits_are_refused(option):
    with pytest.raises(InvalidRequest, match=next(iter(option)).rstrip("s")):
        encode(Enqueue("a", "mail", b"", **option))


@pytest.mark.parametrize("upgrade", [UpgradeTasks(), POLICY])
def test_results_of_format_5_keep_their_time(upgrade):
    state = Upgraded()
    state.work(keep=HOUR)
    state.add("a")
    state.end("a")
    state.time += HOUR - 1
    state.do(upgrade)
    assert "a" in state.tasks.records
    state.wait(1)
    assert "a" not in state.tasks.records


def test_a_message_of_more_than_a_megabyte_needs_format_7():
    state, large = Upgraded(), Enqueue("a", "mail", bytes(2 << 20))
    state.do(UpgradeTasks())
    assert "format 7" in state.do(large).text
    state.do(POLICY)
    state.do(large)
    assert state.task("a").arguments == large.arguments


def test_a_suspect_of_format_6_goes_on_running_and_stops_holding_up_its_process():
    state = Upgraded()
    state.do(UpgradeTasks())
    die_twice(state, "suspect")
    state.work(slots=4)
    state.wait(1000)
    state.add("a")
    token = state.task("suspect").run.token
    assert set(state.running) == {"suspect"}
    state.do(POLICY)
    assert (set(state.running), state.task("suspect").run.token) == ({"suspect", "a"}, token)
    assert state.do(UpgradeTasks()) == NOTHING and State.restored(state.snapshot()).format == state.format == 7


def test_the_numbers_of_the_policy_change_without_a_format(state):
    die_twice(state, "a", "b")
    state.work(slots=4)
    assert len(state.running) == 1
    state.do(POLICY._replace(deaths=3, spaced_after=3))
    assert len(state.running) == 2
    state.note("a")
    state.die()
    assert (state.state("a"), state.state("b")) == ("failed", "waiting")


# -- deaths -------------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("silent", [False, True])
def test_a_task_that_never_began_survives_any_number_of_deaths(state, silent):
    state.add("a")
    for _ in range(POLICY.deaths + 1):
        state.work(retries=0)
        state.do(ExpireLeases(1, state.revision, {"n1": 10.0}, NOW)) if silent else state.die()
        assert (state.state("a"), state.task("a").failures, state.task("a").deaths) == ("waiting", 0, 0)


@pytest.mark.parametrize("silent", [False, True])
def test_a_death_uses_no_retry_and_the_tenth_in_a_row_fails_the_task(state, silent):
    state.add("a", "b", order_key="k")
    for deaths in range(POLICY.deaths):
        state.work(retries=0)
        assert (state.running, state.task("a").deaths, state.task("a").failures) == ({"a": "p"}, deaths, 0)
        state.note("a")
        state.do(ExpireLeases(1, state.revision, {"n1": 10.0}, NOW)) if silent else state.die()
    assert state.state("a") == "failed" and "10 times in a row; give it process=True" in state.task("a").error
    assert [each.task.id for each in state.changes if isinstance(each, TaskTrouble)] == ["a"] * POLICY.deaths
    state.do(ChangeTasks("retry", "a"))
    assert (state.state("a"), state.task("a").deaths) == ("waiting", 0)


def die_twice(state, *ids):
    state.add(*ids)
    for _ in range(2):
        state.work("gone", len(ids))
        state.note(*ids)
        state.die("gone")


def test_an_attempt_that_its_process_survives_ends_the_series_of_deaths(state):
    die_twice(state, "a")
    state.work()
    state.end("a", "raised")
    assert (state.task("a").deaths, state.task("a").failures) == (0, 1)


def test_tasks_with_two_deaths_start_one_after_the_other_and_others_as_usual(state):
    die_twice(state, *"abc")
    state.work(slots=4)
    state.add("new")
    assert set(state.running) == {"c", "new"}
    state.wait(POLICY.head_start - 1)
    assert set(state.running) == {"c", "new"}
    state.wait(1)
    assert set(state.running) == {"c", "b", "new"}
    state.end("b")
    assert set(state.running) == {"c", "a", "new"}


@pytest.mark.parametrize("returns", [True, False])
def test_the_order_in_which_a_process_registers_its_names_decides_no_head_start(state, returns):
    state.add("healthy", name="video")
    state.add("killer")
    for _ in range(2):
        state.work(name="video")
        state.work()
        state.note("healthy", "killer")
        state.die()
    state.work(name="video")
    state.wait(POLICY.head_start - 1)
    assert not state.running
    state.work() if returns else state.wait(1)
    assert set(state.running) == {"killer" if returns else "healthy"}


def test_each_process_gives_its_own_head_start(state):
    die_twice(state, *"abc")
    state.work("p", 4)
    state.work("q", 4)
    assert state.running == {"c": "p", "b": "q"}


@pytest.mark.parametrize("place", [0, 2, 4])
@pytest.mark.parametrize(("length", "fuse", "restart"), [(6, 1, 3), (3600, 1, 300), (3600, 120, 3), (3600, 600, 60)])
def test_only_the_task_that_kills_its_process_fails(state, place, length, fuse, restart):
    """Four healthy tasks of `length` seconds run beside one that kills the only worker after `fuse` seconds."""
    ids = [*"abcd"[:place], "killer", *"abcd"[place:]]
    state.add(*ids)
    ends = {}
    while any(state.state(each) not in ("failed", "succeeded") for each in ids):
        state.work(slots=5, retries=0, keep=100 * HOUR)
        state.note(*state.running)
        state.wait(0)
        ends = {each: ends.get(each, state.time + 1000 * (fuse if each == "killer" else length)) for each in state.running}
        first = min(ends, key=ends.get)
        state.wait(min(ends[first], state.tasks.advance_at) - state.time)
        if state.time == ends[first] and first == "killer":
            state.die()
            state.wait(1000 * restart)
            ends = {}
        elif state.time == ends[first]:
            state.end(first)
    assert {each for each in ids if state.state(each) == "failed"} == {"killer"}


def test_a_worker_that_records_no_start_does_not_die_for_ever(state):
    state.add("a")
    for _ in range(POLICY.deaths + 1):
        state.work(function="")
        state.die()
    assert state.state("a") == "failed"


def test_an_interrupted_task_avoids_a_process_that_cannot_decode_it(state):
    die_twice(state, "a")
    state.work("old")
    state.work("upgraded")
    state.end("a", "postponed", "undecodable")
    state.wait(1000)
    assert state.running == {"a": "upgraded"}


def test_no_reserve_keeps_the_slots_from_an_interrupted_task(state):
    die_twice(state, "first", "second")
    state.add(*"abcdef")
    state.work(ahead=4)
    state.end("second")
    assert set(state.running) == {"first"}


def test_a_task_that_stops_cut_off_is_counted_and_never_fails(state):
    state.add("a")
    for process in "pq":
        state.work(process, retries=0)
        state.work(process, LEAVING)
        state.end("a", "stopped", "cut_off")
    assert (state.state("a"), state.task("a").stops, list(state.tasks.queues["mail"].cut_off)) == ("waiting", 2, ["a"])


# -- timeouts -----------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("then", ["answers", "dies", "is abandoned"])
def test_no_retry_starts_while_a_process_is_frozen(state, then):
    state.work(timeout=1.0)
    state.work(name="other")
    state.add("a")
    state.work("q")
    state.note("a")
    state.end("a", "hung", "frozen")
    state.add("b", name="other")
    assert state.running == {"a": "p"}
    state.die() if then == "dies" else state.end("a", "raised") if then == "answers" else state.end("a", "hung", "abandoned")
    assert (state.running, state.task("a").failures) == ({"a": "q"}, 1)


def test_a_task_that_a_frozen_process_never_began_moves_at_no_cost(state):
    state.work(timeout=1.0, retries=0)
    state.add("a")
    state.work("q", retries=0)
    state.end("a", "hung")
    assert (state.running, state.task("a").failures) == ({"a": "q"}, 0)


def test_a_frozen_task_without_retries_fails_at_once_and_its_process_stays_visible(state):
    state.work(timeout=1.0, retries=0)
    state.add("a", "b")
    state.note("a")
    state.end("a", "hung", "frozen")
    (worker,) = state.tasks.queues["mail"].workers.values()
    assert (state.state("a"), state.state("b"), worker.overdue) == ("failed", "waiting", [("a", NOW)])
    state.work(timeout=1.0, retries=0)
    assert state.running == {"b": "p"}


def test_a_task_that_may_not_have_begun_in_a_frozen_process_waits_and_pays_nothing(state):
    state.work(timeout=1.0, retries=0)
    state.add("a")
    state.end("a", "hung", "frozen")
    assert state.running == {"a": "p"}
    state.die()
    assert (state.state("a"), state.task("a").failures) == ("waiting", 0)


def test_a_timeout_that_another_task_may_have_caused_is_free(state):
    state.work(timeout=1.0, retries=0)
    state.add("a")
    state.end("a", "raised", "frozen")
    assert (state.state("a"), state.task("a").failures, state.task("a").run.confirm) == ("running", 0, True)


@pytest.mark.parametrize("then", ["answers", "dies", "is abandoned"])
def test_timeouts_in_a_frozen_process_with_several_tasks_count_as_a_death(state, then):
    state.work(slots=2, timeout=1.0, retries=0)
    state.add("a", "b")
    state.note("a", "b")
    for each in "ab":
        state.end(each, "hung", "frozen")
        if then != "dies":  # so the second one is alone when its timeout passes
            state.end(each, "raised", "frozen") if then == "answers" else state.end(each, "hung", "abandoned")
    state.die()
    assert [(each.state, each.failures, each.deaths) for each in map(state.task, "ab")] == [("waiting", 0, 1)] * 2


def test_a_process_that_was_frozen_with_one_function_decides_that_it_has_failed(state):
    state.work(slots=2, timeout=1.0, retries=0)
    state.add("a", "never called")
    state.note("a")
    state.end("a", "hung", "frozen")
    state.end("a", "raised")
    assert state.state("a") == "failed", "the process has told its hooks so"


def test_a_timeout_during_a_stop_is_free_even_if_the_process_is_killed(state):
    state.work(timeout=1.0, retries=0)
    state.add("a")
    state.work(slots=LEAVING, timeout=1.0, retries=0)
    state.do(NoteAttempt("a", state.task("a").run.token, "overdue", state.time))
    state.die()
    assert (state.state("a"), state.task("a").failures, state.task("a").deaths) == ("waiting", 0, 0)


@pytest.mark.parametrize("then", ["answers", "dies", "is abandoned"])
def test_a_freeze_during_a_stop_uses_no_retry(state, then):
    state.work(timeout=1.0, retries=0)
    state.add("a")
    state.note("a")
    state.work(slots=LEAVING, timeout=1.0, retries=0)
    state.end("a", "hung", "frozen")
    assert state.running == {"a": "p"}
    state.die() if then == "dies" else state.end("a", "stopped") if then == "answers" else state.end("a", "hung", "abandoned")
    assert (state.state("a"), state.task("a").failures) == ("waiting", 0)


def test_an_overdue_attempt_that_its_process_does_not_blame_uses_no_retry_if_that_dies(state):
    state.work(timeout=1.0, retries=0)
    state.add("a")
    state.do(NoteAttempt("a", state.task("a").run.token, "overdue", state.time, text="postponed"))
    state.die()
    assert (state.state("a"), state.task("a").failures) == ("waiting", 0)


def test_a_thread_that_goes_on_after_a_freeze_with_several_tasks_uses_no_retry_if_its_process_dies(state):
    state.work(timeout=1.0, retries=0)
    state.add("a")
    state.do(NoteAttempt("a", state.task("a").run.token, "overdue", state.time, text="frozen"))
    state.die()
    assert (state.state("a"), state.task("a").failures, state.task("a").deaths) == ("waiting", 0, 1)


def test_a_task_that_a_stopping_process_never_called_still_expires(state):
    state.work()
    state.add("a", expires=state.time + 1000)
    state.work(slots=LEAVING)
    state.end("a", "stopped")  # as its node reports after the end of the process
    state.wait(2000)
    assert state.state("a") == "cancelled"


def test_a_task_that_freezes_a_second_client_waits_for_it(state):
    state.add("a")
    for client in ("1@host", "2@host"):
        state.do(Work("mail", f"client:{client}", client, 1, 10.0, 1.0, time=state.time, function="shop.mail"))
        state.note("a")
        token, state.time = state.task("a").run.token, state.time + 10_000
        state.do(ExpireLeases(1, state.revision, {f"client:{client}": 10.0}, state.time))
    state.work()
    state.wait(POLICY.frozen - 1)
    assert not state.running
    state.do(EndAttempt("a", token, "raised", time=state.time))
    assert state.running == {"a": "p"}


def test_an_overdue_task_holds_its_key_until_its_thread_returns(state):
    state.work(slots=4, timeout=1.0, retries=0)
    state.add("a", "b", order_key="k")
    state.note("a", event="overdue")
    assert state.end("a", "hung", "frozen") == NOTHING and set(state.running) == {"a"}
    state.end("a", "raised")
    assert (state.state("a"), set(state.running)) == ("failed", {"b"})


def test_a_retry_avoids_its_old_thread_and_never_takes_the_last_slot_beside_it(state):
    state.work("p", 1, overdue=[("a", NOW)])
    state.add("a", "b")
    assert state.running == {"b": "p"}
    state.work("p", 3, overdue=[("a", NOW)])
    assert state.running == {"b": "p", "a": "p"}
    state.work("q", 1)
    state.end("a", "raised")
    assert state.running["a"] == "q"


# -- deploys ------------------------------------------------------------------------------------------------------------------------


def test_a_task_that_an_old_worker_cannot_decode_goes_to_another_at_no_cost(state):
    state.work("old", 4, retries=0)
    state.work("new", 1, retries=0)
    state.add("a")
    state.end("a", "postponed", "undecodable", "this version of the function has no parameter 'language'")
    state.wait(1000)
    assert (state.running, state.task("a").attempt, state.task("a").failures) == ({"a": "new"}, 1, 0)


def test_a_task_that_nobody_can_decode_fails_after_ten_minutes(state):
    state.work()
    state.add("a")
    for _ in range(MAX_DECLINED + 1):
        state.wait(max(0, state.task("a").due - state.time))
        state.end("a", "postponed", "undecodable", "no such parameter")
    assert state.state("a") == "failed" and "no such parameter" in state.task("a").error
    assert 590_000 < state.time - NOW < 610_000


def test_options_are_those_of_the_newest_living_worker(state):
    queue = lambda: state.tasks.queues["mail"]  # noqa: E731
    state.work("old", limit=1, retries=3)
    state.work("canary", retries=0)
    state.work("old", 2, limit=1, retries=3)
    assert (queue().limit, queue().retries) == (0, 0)
    state.work("canary", LEAVING, retries=0)
    assert (queue().limit, queue().retries) == (1, 3)


@pytest.mark.parametrize(("old", "new", "after"), [(0, 3, "failed"), (3, 0, "running")])
def test_an_attempt_keeps_the_retries_that_its_process_was_told(state, old, new, after):
    state.work("old", retries=old)
    state.add("a")
    state.work("new", retries=new)
    assert state.task("a").run.retries == old
    state.end("a", "raised")
    assert state.state("a") == after


def test_an_attempt_in_an_old_worker_has_the_retries_of_the_newest(state):
    state.work("old", retries=0)
    state.work("new", 0, retries=3)
    state.add("a")
    assert (state.running, state.task("a").run.retries) == ({"a": "old"}, 3)


# -- answers ------------------------------------------------------------------------------------------------------------------------


def test_cancel_says_whether_an_attempt_may_have_begun(state):
    state.work(slots=2)
    state.add("returned", "retried")
    state.do(ChangeTasks("pause"))
    state.end("returned", "stopped", "unstarted")
    state.end("retried", "raised")
    assert [state.do(ChangeTasks("cancel", each)) for each in ("returned", "retried")] == [Counted(1), Counted(1, began=True)]


@pytest.mark.parametrize("ending", ["raised", "rejected", "postponed", "stopped", "death"])
def test_a_cancelled_task_stays_cancelled(state, ending):
    state.do(POLICY._replace(deaths=1))
    state.work(retries=0, hooks=[HOOK_PREFIX + "alert"])
    state.add("a")
    state.note("a")
    state.do(ChangeTasks("cancel", "a"))
    state.die() if ending == "death" else state.end("a", ending, error="not the reason")
    assert {each.id: (each.state, each.error) for each in state.tasks.records.values()} == {"a": ("cancelled", "")}


@pytest.mark.parametrize("skew", [HOUR, -HOUR])
def test_keep_and_backoff_follow_the_clock_of_the_leader(state, skew):
    state.work(slots=2, keep=1000)
    state.add("a", "b")
    state.end("a", time=NOW + skew)
    state.end("b", "raised", pause=1000, time=NOW + skew)
    state.wait(999)
    assert (state.state("a"), state.state("b")) == ("succeeded", "delayed")
    state.wait(1)
    assert ("a" in state.tasks.records, state.state("b")) == (False, "running")


def test_keep_recovers_when_the_clock_of_the_leader_is_set_back(state):
    state.work(keep=1000)
    state.add("a")
    state.end("a")
    state.do(AdvanceTasks(NOW + HOUR))
    state.wait(1000)
    assert not state.tasks.records


def test_results_and_failed_tasks_have_their_own_budgets_and_the_largest_user_pays(state):
    state.limit(ended_bytes=3 * (TASK_OVERHEAD + 11))
    for name, ids, ending in (("upload", "abcd", "rejected"), ("charge", "e", "succeeded"), ("mail", "fgh", "succeeded")):
        state.work(name=name)
        for task_id in ids:
            state.add(task_id, name=name)
            state.end(task_id, ending)
    assert "".join(state.tasks.records) == "bcdegh"
    assert (state.tasks.queues["upload"].totals["dropped"], state.tasks.queues["mail"].totals["evicted"]) == (1, 1)


def test_a_hook_gets_a_task_that_has_killed_its_only_process(state):
    hook = HOOK_PREFIX + "alert"
    state.add("a", headers={"tenant": "t"})
    for _ in range(POLICY.deaths):
        state.work(hooks=[hook])
        state.note("a")
        state.die()
    state.work("q", name=hook)
    (call,) = state.tasks.running.values()
    assert (call.name, call.headers, decode_task(call.arguments)) == (hook, {"tenant": "t"}, state.task("a"))


# -- shared slots, priorities, expiry and reserves -----------------------------------------------------------------------------------


def test_names_share_the_slots_of_a_pool_by_priority_and_a_key_still_wins(state):
    for name in "xy":
        state.work(slots=4, name=name, pool="threads", pool_slots=1)
    state.add("first", "low", name="x")
    state.add("line", name="x", order_key="k", priority=-1)
    state.add("behind", name="y", order_key="k", priority=9)
    state.add("high", name="y", priority=5)
    order = []
    while state.running:
        (running,) = state.running
        order.append(running)
        state.end(running)
    assert order == ["first", "high", "low", "line", "behind"]


def test_names_that_share_a_single_slot_take_turns(state):
    for name in "xy":
        state.work(name=name, pool="threads", pool_slots=1)
    state.add(*"abc", name="x")
    state.add(*"de", name="y")
    order = []
    while state.running:
        order += state.running
        state = Upgraded.restored(state.snapshot())
        state.end(order[-1])
    assert order == [*"adbec"]


def test_names_that_a_living_process_has_left_make_room_for_new_ones(state):
    state.work(name="kept")
    for number in range(state.limits.task_names):
        state.work(name=f"job {number}", slots=LEAVING)
    state.add("a", name="new")
    assert state.task("a").state == "waiting"
    assert "kept" in state.tasks.queues
    state.die()
    assert not any(queue.workers for queue in state.tasks.queues.values())


def test_the_backlog_of_one_name_does_not_hold_up_the_others_of_its_pool(state):
    for name in "xy":
        state.work(slots=4, name=name, pool="threads", pool_slots=2)
    state.add(*"abcd", name="x")
    state.add("other", name="y")
    state.end("a")
    assert set(state.running) == {"b", "other"}


def test_a_task_for_which_no_thread_could_start_pauses_and_still_expires(state):
    state.work()
    state.add("a", expires=NOW + 500)
    state.note("a")
    state.end("a", "postponed", "unstarted", pause=1000)
    assert state.state("a") == "delayed"
    state.wait(1000)
    assert state.state("a") == "cancelled"


def test_a_task_expires_only_before_its_start(state):
    state.work()
    state.add("started", "waiting", expires=NOW + 1000)
    state.add("delayed", expires=NOW + 1000, due=NOW + 2000)
    state.end("started", "raised", pause=2000)
    state.end("waiting", "stopped", "expired")
    state.do(ChangeTasks("pause"))
    state.wait(2000)
    assert [state.state(each) for each in ("started", "waiting", "delayed")] == ["waiting", "cancelled", "cancelled"]
    assert "expired" in state.task("waiting").error


@pytest.mark.parametrize(("begun", "dies"), [(False, False), (False, True), (True, False), (True, True)])
def test_a_task_that_a_process_has_got_expires_until_it_has_begun(state, begun, dies):
    state.work()
    state.add("a", expires=NOW + 1000)
    token = state.task("a").run.token
    assert state.task("a").run.confirm
    if begun:
        state.note("a")
    if dies:
        state.die()
    state.wait(1000)
    assert (state.state("a") == "cancelled") != begun
    assert begun or state.do(NoteAttempt("a", token, "begun")) == NOTHING


@pytest.mark.parametrize(
    ("worker", "task", "reserved"), [({}, {}, 3), ({"limit": 5}, {}, 0), ({}, {"priority": 1}, 0), ({}, {"expires": NOW + HOUR}, 0)]
)
def test_only_plain_tasks_of_a_backlog_are_reserved(state, worker, task, reserved):
    state.add(*"abcdefgh", **task)
    state.work(ahead=3, **worker)
    assert [each.run.reserved for each in state.tasks.running.values()] == [False] + [True] * reserved


# -- tasks that wait for their own function -----------------------------------------------------------------------------------------


def test_a_lent_slot_is_only_for_the_awaited_task_and_those_before_it_in_its_key(state):
    state.work()
    state.add("parent", "backlog")
    state.add("before", "child", order_key="k")
    state.work(slots=2, lent=1)
    assert list(state.tasks.running) == ["parent"]
    state.work(slots=2, lent=1, awaited=["child"])
    for task_id in ("before", "child"):
        assert list(state.tasks.running) == ["parent", task_id]
        state.end(task_id)
    assert list(state.tasks.running) == ["parent"]


def test_an_awaited_task_with_repeated_deaths_gets_a_lent_slot_after_the_head_start_of_its_waiter(state):
    state.add("child", "parent")
    for process in "pq":
        state.work(process, slots=2)
        state.note("child", "parent")
        state.die(process)
    state.do(ChangeTasks("pause"))
    state.work("r")
    state.do(ChangeTasks("resume"))
    (first,) = state.tasks.running
    (second,) = state.tasks.spaced
    state.work("r", slots=2, lent=1, awaited=[second])
    assert list(state.tasks.running) == [first]
    state.wait(POLICY.head_start)
    assert list(state.tasks.running) == [first, second]


# -- all together -------------------------------------------------------------------------------------------------------------------


def random_command(rng, state):
    time, name, process, task_id = NOW + state.revision * 1500, rng.choice("xyz"), rng.choice("pqr"), str(rng.randrange(60))
    time += rng.choice((0,) * 20 + (HOUR, -HOUR))
    kind = rng.choices(("enqueue", "end", "note", "work", "die", "advance", "change"), (8, 5, 4, 5, 2, 2, 1))[0]
    if kind in ("end", "note") and state.tasks.running:
        task = state.tasks.running[rng.choice(sorted(state.tasks.running))]
        if kind == "note":
            return NoteAttempt(task.id, task.run.token, rng.choice(("begun", "begun", "progress", "overdue")), time, 1, 2, "text")
        endings = "succeeded: raised: rejected: postponed:undecodable stopped:unstarted stopped:expired stopped:cut_off hung: hung:frozen hung:abandoned"
        ending, cause = rng.choice(endings.split()).split(":")
        return EndAttempt(task.id, task.run.token, ending, b"", "", time + rng.choice((0, 500)), time, cause)
    if kind == "work":
        options = rng.choice((0, 0, 3)), 1, rng.choice((0, 20_000)), time, rng.choice(("f", "f", "")), "", rng.choice(("", "threads"))
        more = rng.randint(1, 4), rng.choice(((), (HOOK_PREFIX,))), rng.choice(((), (), [(task_id, time)])), rng.choice((0, 2))
        lending = rng.choice(((), (1, sorted(state.tasks.records)[-3:])))
        return Work(name, "n1", process, rng.choice((1, 2, 3, 3, LEAVING)), 10.0, 0.0, *options, *more, *lending)
    if kind == "change":
        action = rng.choice(("cancel", "retry", "delete", "hasten", "pause", "resume", "resume"))
        return ChangeTasks(action, rng.choice(("", task_id, task_id)), rng.choice(("", name)), time)
    if kind in ("die", "advance"):
        return EndProcess("n1", process, time) if kind == "die" else AdvanceTasks(time)
    more = rng.choice((0, 0, 0, 1)) * (name == "z"), rng.choice((0, 0, time + 9000))
    return Enqueue(task_id, name, b"", rng.choice(("", "", "k", "l")), time + rng.choice((0, 0, 900)), time, "", "", None, *more)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.ci
def test_a_state_from_a_snapshot_continues_like_the_original(seed):
    rng, state, copy = random.Random(seed), State(), State()
    upgrades = {30: UpgradeTasks(), 130: POLICY._replace(deaths=4), 400: POLICY._replace(spaced_after=1)}
    for step in range(500):
        if step % 5 == 0:
            copy = State.restored(state.snapshot())
        command = upgrades.get(step) or random_command(rng, state)
        assert state.do(command) == copy.do(command)
        assert list(state.snapshot()) == list(copy.snapshot())
        assert state.tasks.advance_at == copy.tasks.advance_at
        keys = [task.key for task in state.tasks.running.values() if task.key]
        assert len(keys) == len(set(keys))
    assert sum(queue.totals["started"] for queue in state.tasks.queues.values()) > 20


def lines_run(work):
    """Return how many lines of Python a call runs. Unlike time, this doesn't depend on the machine."""
    count, before = 0, sys.gettrace()

    def trace(*_):
        nonlocal count
        count += 1
        return trace

    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(before)
    return count


@pytest.mark.parametrize(("action", "option"), [("cancel", {"order_key": "k"}), ("cancel", {}), ("hasten", {"due": NOW + HOUR})])
def test_a_step_of_an_operator_costs_the_same_behind_any_backlog(action, option):
    costs = []
    for backlog in (10, MAX_STEP):
        state = Upgraded()
        state.do(POLICY)
        state.add(*(f"front-{n}" for n in range(backlog)), name="front", **option)
        state.add(*map(str, range(20)), **option)
        costs.append(lines_run(lambda state=state: state.do(ChangeTasks(action, name="mail", time=NOW))))
        assert state.tasks.queues["mail"].counts["waiting" if action == "hasten" else "cancelled"] == 20
    assert costs[1] < 1.2 * costs[0]

"""From format 15 on, failed tasks stay, a task knows its module, and an id stands for one call."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest

from coterie.proto.call_digests import ID_LIFETIME, call_digest
from coterie.proto.formats import FORMAT_14, FORMAT_15
from coterie.state import remembered_ids
from coterie.state.codec import decode, encode
from coterie.state.commands import NOTHING, Counted, Done, Refused, Taken
from coterie.state.durable.commands import BEGIN_FORMAT
from coterie.state.leading import Leading
from coterie.state.limit_warnings import reached_limits
from coterie.state.limits import SetLimits
from coterie.state.tasks.commands import AdvanceTasks, ChangeTasks, EndAttempt, Enqueue, Work
from coterie.state.tasks.reports import report
from coterie.state.work_origin import FROM_TASK
from tests.support.cores.task_state import HOUR, NOW, State

LIMITS = SetLimits(backlog_bytes=10_000, ended_bytes=3000)
CALL, OTHER = call_digest(b"charge(500)"), call_digest(b"charge(900)")


def begin(state, form):
    state.apply(state.revision + 1, *encode(BEGIN_FORMAT[form]()))
    assert state.format == form
    return state


def started(form):
    state = State()
    state.do(LIMITS)
    return begin(state, form)


@pytest.fixture
def state():
    return started(FORMAT_15)


def send(state, task_id, name="mail", time=NOW, size=600, **more):
    return state.do(Enqueue(task_id, name, bytes(size), time=time, **more))


def fail(state, name, count, prefix="", **more):
    """Let tasks of about 1,000 bytes fail."""
    state.work(name=name)
    for number in range(count):
        task_id = f"{prefix or name}-{number}"
        assert isinstance(send(state, task_id, name, **more), Done)
        state.end(task_id, "rejected")


def warnings(state):
    return "\n".join(map(str, report(state, NOW).warnings))


def restored(state):
    copy = State.restored(state.snapshot())
    assert copy.digest() == state.digest()
    return copy


# -- failed tasks -----------------------------------------------------------------------------------------------------------------


def test_a_full_budget_of_failed_tasks_deletes_none_and_refuses_only_new_work_of_the_largest_function(state):
    fail(state, "mail", 1)
    fail(state, "upload", 9)
    state = restored(state)
    refusal = send(state, "new", "upload")
    assert isinstance(refusal, Refused) and "'upload' has most" in refusal.text and "coterie tasks retry" in refusal.text
    assert (state.tasks.queues["upload"].counts["failed"], report(state, NOW).open_bytes) == (9, 0)
    assert send(state, "upload-0", "upload") == NOTHING
    for task_id, name, more in (("a", "mail", {}), ("b", "upload", {"standing": FROM_TASK}), ("c", "upload", {"accepted": True})):
        assert send(state, task_id, name, **more) == Done(state.revision)
    assert state.do(ChangeTasks("delete", "upload-0")) == Counted(1)
    assert send(state, "new", "upload") == Done(state.revision)


def test_each_function_in_a_queue_of_django_has_its_own_share(state):
    fail(state, "django:default:default", 10, label="shop.upload")
    assert "'shop.upload' has most" in send(state, "a", "django:default:default", label="shop.upload").text
    assert send(state, "b", "django:default:default", label="shop.mail") == Done(state.revision)


def test_each_module_has_its_own_share_of_a_default_name(state):
    fail(state, "remove", 10, module="files")
    assert "'remove' of files has most" in send(state, "a", "remove", module="files").text
    assert send(state, "b", "remove", module="accounts") == Done(state.revision)


def test_the_status_warns_at_half_of_the_budget(state):
    fail(state, "upload", 4)
    assert "has most" not in warnings(state)
    fail(state, "upload", 1, prefix="last")
    assert "(50 %), and 'upload' has most" in warnings(state)


def test_the_failed_messages_of_celery_make_room_only_among_themselves(state):
    fail(state, "upload", 5)
    fail(state, "celery:default", 12)
    assert {name: queue.counts["failed"] for name, queue in state.tasks.queues.items()} == {"upload": 5, "celery:default": 2}


def test_tasks_that_failed_in_format_14_stay_and_fill_no_budget():
    state = started(FORMAT_14)
    fail(state, "upload", 3, prefix="old")
    assert state.tasks.queues["upload"].totals["dropped"] == 1
    fail(begin(state, FORMAT_15), "upload", 10)
    assert state.tasks.queues["upload"].counts["failed"] == 12


# -- modules ----------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("of_task", "of_worker", "runs"),
    [
        ("accounts.tasks", "files.tasks", False),
        ("app", "webapp", False),
        ("app", "shop.app", True),
        ("shop.app", "app", True),
        ("", "files.tasks", True),
        ("accounts.tasks", "", True),
    ],
)
def test_a_task_runs_only_the_function_of_its_module(state, of_task, of_worker, runs):
    state.work(module=of_worker)
    send(state, "a", module=of_task)
    assert bool(state.running) is runs
    assert (f"1 waiting for the function in {of_task!r}" in warnings(state)) is not runs


def test_tasks_without_a_worker_hold_back_no_others_and_the_rest_keep_their_order(state):
    for task_id, module in (("a", "accounts"), ("b", "files"), ("c", ""), ("d", "shop.files"), ("e", "accounts")):
        send(state, task_id, module=module)
    state = restored(state)
    state.work("p", module="files", ahead=5)
    for task_id in "bcd":
        assert state.running == {task_id: "p"}
        state.end(task_id)
    state.work("q", 2, module="accounts")
    assert state.running == {"a": "q", "e": "q"}


def test_a_task_that_no_worker_of_its_module_can_decode_fails_without_waiting_for_the_others(state):
    state.do(state.tasks.policy._replace(declines=1))
    state.work("p", module="files")
    state.work("q", module="accounts")
    send(state, "a", module="files")
    for hours in (1, 2):
        token = state.tasks.running["a"].run.token
        state.do(EndAttempt("a", token, "postponed", cause="undecodable", time=NOW))
        state.do(ChangeTasks("hasten", "a", time=NOW + hours))
    assert state.state("a") == "failed"


def test_format_14_ignores_the_new_fields():
    new, old = started(FORMAT_14), started(FORMAT_14)
    new.work(module="files")
    old.work()
    for task_id in "aab":
        assert send(new, task_id, module="accounts", call=call_digest(b"%d" % new.revision), id_lifetime=1) == send(old, task_id)
    assert new.digest() == old.digest()


@pytest.mark.parametrize("more", [{}, {"priority": 1}, {"label": "f"}, {"standing": FROM_TASK}])
@pytest.mark.parametrize("newest", [{"module": "app"}, {"call": CALL, "id_lifetime": 5}, {"accepted": True}])
def test_a_command_keeps_the_new_fields_and_the_version_that_0_11_0_reads(more, newest):
    command = Enqueue("a", "mail", b"", **more, **newest)
    op, data = encode(command)
    assert decode(op, data) == command
    assert decode(op, data, FORMAT_14) == Enqueue("a", "mail", b"", **more)
    assert msgspec.msgpack.decode(data)[0] == msgspec.msgpack.decode(encode(Enqueue("a", "mail", b"", **more))[1])[0]


# -- ids --------------------------------------------------------------------------------------------------------------------------


def charge(state, time=NOW, task_id="id", **more):
    return send(state, task_id, time=time, **{"call": CALL, "id_lifetime": ID_LIFETIME, "module": "shop.app"} | more)


def succeed(state, task_id="id", time=NOW, size=0):
    state.do(EndAttempt(task_id, state.tasks.running[task_id].run.token, "succeeded", bytes(size), time=time))
    state.do(AdvanceTasks(time))


@pytest.mark.parametrize("stage", ["running", "failed", "succeeded", "gone"])
def test_an_id_stands_for_one_call(state, stage):
    state.work()
    first = call_digest(b"charge(500)", "task 1", b"aaaa")
    charge(state, call=first)
    if stage == "failed":
        state.end("id", "rejected")
    elif stage != "running":
        succeed(state)
    if stage == "gone":
        state.do(AdvanceTasks(NOW + 2 * HOUR))
    state = restored(state)
    assert state.tasks.look_up("id").is_gone is (stage == "gone")
    later_attempt = call_digest(b"charge(900)", "task 1", b"bbbb")
    for same in ({}, {"priority": 5}, {"module": "app"}, {"module": ""}, {"call": later_attempt}, {"call": later_attempt, "name": "f"}):
        assert charge(state, NOW + 2 * HOUR, **same) == NOTHING
    for other in ({"call": OTHER}, {"name": "refund"}, {"module": "files.app"}, {"call": call_digest(b"charge(900)", "task 1", b"aaaa")}):
        assert isinstance(charge(state, NOW + 2 * HOUR, **other), Taken)


def test_an_id_without_a_digest_matches_any_arguments(state):
    send(state, "id")
    assert charge(state) == NOTHING


def test_an_id_lasts_20_hours_from_its_first_use(state):
    state.work()
    charge(state)
    succeed(state, time=NOW + 5 * HOUR)
    state.do(AdvanceTasks(NOW + 7 * HOUR))
    assert charge(state, NOW + 20 * HOUR - 1) == NOTHING
    assert charge(restored(state), NOW + 20 * HOUR).revision, "the leader need not have removed it"
    state.do(AdvanceTasks(state.tasks.advance_at))
    assert (len(state.tasks.ids.remembered), state.tasks.look_up("id")) == (0, None)


def test_a_caller_whose_clock_is_ahead_gets_no_longer_id(state):
    state.work()
    charge(state, NOW + 10 * HOUR)
    succeed(state)
    state.do(AdvanceTasks(NOW + HOUR))
    assert charge(state, NOW + 21 * HOUR).revision


def test_an_id_lasts_an_hour_after_a_late_end(state):
    state.work()
    charge(state)
    succeed(state, time=NOW + 30 * HOUR)
    state.do(AdvanceTasks(NOW + 31 * HOUR - 1))
    assert charge(state, NOW + 31 * HOUR - 1) == NOTHING
    state.do(AdvanceTasks(NOW + 31 * HOUR))
    assert charge(state, NOW + 31 * HOUR).revision


@pytest.mark.parametrize("size", [0, 5000], ids=["kept", "evicted"])
def test_downtime_counts_towards_the_20_hours_but_not_towards_the_hour_after_the_end(state, size):
    state.work()
    state.do(AdvanceTasks(NOW))
    charge(state)
    succeed(state, size=size)
    for days in (1, 2, 3):  # The cluster runs for 20 minutes a day.
        state, start = restored(state), NOW + days * 24 * HOUR
        for time in (start, start + HOUR // 3 - 1):
            assert charge(state, time) == NOTHING
            state.do(AdvanceTasks(time, start))
            assert state.tasks.look_up("id").is_gone
            assert state.tasks.advance_at > time
    assert charge(state, time) == NOTHING
    state.do(AdvanceTasks(time + 3, start))
    assert charge(state, time + 3).revision


def test_leaders_that_last_less_than_an_hour_add_up_to_the_hour_after_the_end(state):
    state.work()
    charge(state)
    succeed(state)
    for days in (1, 2):  # The cluster runs for 40 minutes a day, and no other task makes its leader send the time.
        start = NOW + days * 24 * HOUR
        assert charge(state, start) == NOTHING
        while (time := max(start, state.tasks.advance_at)) <= start + 2 * HOUR // 3:
            state.do(AdvanceTasks(time, start))
    assert charge(state, NOW + 3 * 24 * HOUR).revision


@pytest.mark.parametrize(("form", "since"), [(FORMAT_14, ()), (FORMAT_15, (NOW + 30 * HOUR,))])
def test_a_leader_says_since_when_it_leads(form, since):
    state, proposed = started(form), []
    state.work()
    charge(state)
    succeed(state)
    ports = SimpleNamespace(now=lambda: 0.0, wall=lambda: (NOW + 30 * HOUR) / 1000)
    leader = Leading(state, ports, lambda command, _: proposed.append(command))
    leader.set_topology(SimpleNamespace(leads=True, term=1))
    ports.wall = lambda: (NOW + 31 * HOUR) / 1000
    leader.check(0.0)
    [advance] = [each for each in proposed if isinstance(each, AdvanceTasks)]
    assert msgspec.msgpack.decode(encode(advance)[1])[1:] == [NOW + 31 * HOUR, *since]


def test_downtime_counts_towards_an_explicit_keep(state):
    state.work(keep=HOUR)
    charge(state, id_lifetime=0)
    succeed(state)
    state.do(AdvanceTasks(NOW + HOUR, NOW + HOUR))
    assert charge(state, NOW + HOUR, id_lifetime=0).revision


def test_a_deploy_that_adds_keep_frees_the_ids_that_have_got_20_hours(state):
    state.work()
    charge(state)
    succeed(state)
    state.do(AdvanceTasks(NOW + HOUR))
    state.work("deployed", keep=2 * HOUR)
    assert charge(state, NOW + 2 * HOUR - 1, id_lifetime=0) == charge(state, NOW + 2 * HOUR) == NOTHING
    assert charge(state, NOW + 2 * HOUR, id_lifetime=0, name="refund") == Taken()
    assert charge(state, NOW + 2 * HOUR, id_lifetime=0).revision


@pytest.mark.parametrize(("keep", "size"), [(0, 0), (HOUR, 0), (HOUR, 5000), (48 * HOUR, 5000)])
def test_an_explicit_keep_sets_the_time_of_the_id_even_if_the_result_is_evicted(state, keep, size):
    state.work(keep=keep)
    charge(state, id_lifetime=0)
    succeed(state, size=size)
    if keep:
        assert charge(state, NOW + keep - 1, id_lifetime=0) == NOTHING
    state.do(AdvanceTasks(NOW + keep))
    assert charge(state, NOW + keep, id_lifetime=0).revision


def test_a_cancelled_or_deleted_task_frees_its_id(state):
    charge(state)
    state.do(ChangeTasks("cancel", "id", time=NOW))
    for hours in (0, 2):
        state.do(AdvanceTasks(NOW + hours * HOUR))
    assert charge(state, call=OTHER).revision
    state.work()
    for size in (0, 5000):  # The larger result is evicted.
        succeed(state, size=size)
        assert state.do(ChangeTasks("delete", "id")) == Counted(1)
        assert charge(state).revision


def test_beyond_their_budget_the_oldest_ids_are_forgotten_but_none_with_a_result(state, monkeypatch):
    monkeypatch.setattr(remembered_ids, "MAX_IDS", 2)
    state.do(Work("mail", "n1", "p", 1, 10.0))
    for number, task_id in enumerate("abc"):
        charge(state, NOW + number, task_id)
        succeed(state, task_id, NOW + number)
    assert [charge(state, task_id=each) for each in "abc"] == [NOTHING] * 3
    state.do(AdvanceTasks(NOW + 2 * HOUR))
    assert "2 ids are remembered" in str(*reached_limits(state))
    assert [charge(state, task_id=each) == NOTHING for each in "abc"] == [False, True, True]

"""What the status and the metrics say about tasks and locks."""

from __future__ import annotations

import io
import json
import random

import attrs
import pytest
from prometheus_client.parser import text_string_to_metric_families
from rich.console import Console

from coterie.actors.management.access import HIDDEN
from coterie.actors.management.requests import parse_status, status_document
from coterie.actors.messages import ClusterStatus, JobStatus
from coterie.actors.messages.status import with_warnings
from coterie.cli import tables
from coterie.cli.output import OK, for_table, status_code
from coterie.node.metrics.metrics import Metrics
from coterie.node.metrics.tasks import MOST_NAMES, OTHERS
from coterie.node.operations.tasks_api import task_document, tasks_document
from coterie.proto.packing import pack
from coterie.sdk.calls import notes
from coterie.state import queries
from coterie.state.commands import Acquire, EndProcess, Release
from coterie.state.jobs.reports import job_warnings
from coterie.state.state import SharedState
from coterie.state.tasks.commands import (
    LEAVING,
    AdvanceTasks,
    ChangeTasks,
    EndAttempt,
    Enqueue,
    NoteAttempt,
    SetTaskPolicy,
    Work,
    decode_tasks,
)
from coterie.state.tasks.reports import Listing, report
from coterie.transport.tokens import Role
from tests.support.cores.task_state import HOUR, NOW, State, listing
from tests.support.management_world import STATUS


def test_the_age_is_that_of_the_oldest_waiting_task_whatever_holds_it_back():
    for seed in range(20):
        rng, state = random.Random(seed), State()
        for now in range(NOW, NOW + 150_000, 1000):
            name, running, process = rng.choice("ab"), list(state.tasks.running.values()), rng.choice("pq")
            enqueue = Enqueue(str(now), name, b"", rng.choice(("", "k", "l")), now + rng.choice((0, 0, 3000)), now)
            endings = [EndAttempt(task.id, task.run.token, rng.choice(("succeeded", "raised")), time=now) for task in running]
            others = [Work(name, "n1", process, 2, 10.0, time=now), EndProcess("n1", process, now)]
            cancel = ChangeTasks("cancel", rng.choice(["none", *state.tasks.records]), time=now)
            state.do(AdvanceTasks(now))
            state.do(rng.choice([enqueue] * 4 + endings + others + [cancel]))
            for queue in report(state, now).queues:
                dues = [task.due for task in state.tasks.records.values() if (task.name, task.state) == (queue.name, "waiting")]
                assert queue.oldest == ((now - min(dues)) / 1000 if dues else None), seed
        assert report(SharedState.restored(state.snapshot()), now) == report(state, now)


def test_only_stuck_work_is_a_warning():
    state = State()
    state.enqueue("later", due=NOW + 9 * HOUR)
    state.work()
    state.enqueue("a", "b")
    assert report(state, NOW + 299_000).warnings == ()
    assert "1 waiting, the oldest for 5 min, and all slots are busy" in report(state, NOW + 300_000).warnings[0]
    state.work(slots=LEAVING)
    assert "no process knows this task" in report(state, NOW).warnings[0]
    state.do(ChangeTasks("pause", name="mail"))
    assert report(state, NOW).warnings == ()
    assert "the oldest for 3 h, because it is paused" in report(state, NOW + 3 * HOUR).warnings[0]


def test_a_nearly_full_queue_and_dropped_tasks_are_warnings():
    state = State()
    state.do(SetTaskPolicy())
    state.work()
    state.enqueue(*"abcd")
    state.limit(backlog_bytes=state.tasks.open_bytes * 5 // 4)
    state.limit(ended_bytes=state.tasks.open_bytes // 4)
    assert report(state, NOW).warnings[0].startswith("the task queue is 80 % full")
    for task_id in "abcd":
        state.end(task_id, "rejected")
    dropped, failed = report(state, NOW + 899_000).warnings
    assert dropped.startswith("task 'mail': 3 failed and dropped") and failed.startswith("task 'mail': 1 failed for good")
    assert report(state, NOW + 900_000).warnings == (failed,)


def test_many_names_give_a_bounded_number_of_warnings_and_series():
    state, metrics = State(), Metrics("n1")
    for number in range(MOST_NAMES + 5):
        state.enqueue(str(number), name=f'"{number}\n')
    state.work(name="idle")
    metrics.tasks.show(found := report(state, NOW + 7000))
    (warning,) = found.warnings
    assert warning.startswith("tasks of 261 functions (") and " and 258 more): 261 waiting, the oldest for 7 s, and no process" in warning
    samples = [sample for family in text_string_to_metric_families(metrics.text().decode()) for sample in family.samples]
    assert len({sample.labels["task"] for sample in samples if "task" in sample.labels}) == MOST_NAMES + 1
    others = {(each.name, each.labels.get("state")): each.value for each in samples if each.labels.get("task") == OTHERS}
    assert others["coterie_tasks", "waiting"] == 5
    assert (others["coterie_task_oldest_seconds", None], others["coterie_task_workers", None]) == (7, 0)


def test_the_age_of_a_lock_counts_from_its_current_holder():
    state = State()
    for process in "pq":
        state.do(Acquire("import", "n1", process, 1, 10.0, True, NOW))
    assert report(state, NOW + HOUR).oldest_lock == 3600
    state.do(Release("import", "n1", "p", 1, NOW + HOUR))
    assert report(state, NOW + HOUR + 5000).oldest_lock == 5


def test_one_step_lists_the_first_page_of_a_long_queue():
    state = State()
    state.enqueue(*map(str, range(queries.FEW + 1)))
    page = Listing("mail", "waiting", 0, 2).step(state.tasks)
    assert [(task.id, task.arguments) for task in decode_tasks(page)] == [("0", b""), ("1", b"")]


def test_the_role_read_sees_no_arguments_results_or_errors():
    state = State()
    state.work()
    state.do(Enqueue("a", "mail", pack({"to": b'"Alice"'}), time=NOW))
    state.do(EndAttempt("a", state.tasks.running["a"].run.token, "rejected", b'"notes"', error="password refused", time=NOW))
    one, page = queries.answer(queries.Sources(state, None, None, 0.0), "task", pack(("a",))), listing(state.tasks, "", "", 0, 9)
    assert task_document(one, Role.OPERATE)["arguments"] == [{"name": "to", "value": "Alice"}]
    assert task_document(one, Role.OPERATE)["result"] == {"value": "notes"}
    assert [task_document(one, Role.READ)[field] for field in ("arguments", "result", "hidden")] == [None, None, True]
    for role, error in ((Role.READ, HIDDEN), (Role.OPERATE, "password refused")):
        assert task_document(one, role)["error"] == tasks_document(page, 9, role)["tasks"][0]["error"] == error


def test_the_traceback_of_a_failed_task_is_shown_to_operators_only():
    state = State()
    state.work()
    state.do(Enqueue("a", "mail", pack({}), time=NOW))
    state.do(EndAttempt("a", state.tasks.running["a"].run.token, "rejected", notes.encode(1, KeyError("to")), error="no", time=NOW))
    one = queries.answer(queries.Sources(state, None, None, 0.0), "task", pack(("a",)))
    assert [task_document(one, role)["traceback"] for role in (Role.READ, Role.OPERATE)] == [None, "KeyError: 'to'\n"]
    assert task_document(one, Role.OPERATE)["result"] is None


def test_a_status_arrives_with_its_tasks_and_that_of_an_old_node_has_none():
    state = State()
    state.enqueue("a")
    status = attrs.evolve(STATUS, tasks=report(state, NOW + 1500).queues)
    document = status_document(status)
    assert parse_status(document) == status
    del document["Tasks"]
    assert parse_status(document).tasks == ()


# -- format 6 ---------------------------------------------------------------------------------------------------------------------


@pytest.fixture
def state():
    state = State()
    state.do(SetTaskPolicy())
    return state


def series(state):
    metrics = Metrics("n1")
    metrics.tasks.show(report(state, NOW))
    return {name: float(value) for name, value in (line.rsplit(" ", 1) for line in metrics.text().decode().splitlines() if line[0] != "#")}


def shown(state, task_id, role=Role.OPERATE):
    return task_document(queries.answer(queries.Sources(state, None, None, 0.0), "shown_task", pack((task_id,))), role)


def printed(view, document):
    console = Console(file=io.StringIO(), width=200)
    console.print(view(for_table(document)))
    return console.file.getvalue()


def end(state, ending, cause):
    state.do(EndAttempt("a", state.tasks.running["a"].run.token, ending, error="SECRET", time=NOW, cause=cause))


def die_twice(state):
    for _ in range(2):
        state.work("7-x", function="shop.mail")
        state.do(ChangeTasks("hasten", time=NOW))
        state.do(NoteAttempt("a", state.tasks.running["a"].run.token, "begun", NOW))
        state.do(EndProcess("n1", "7-x", NOW))


@pytest.mark.parametrize(
    ("kind", "cause", "words"),
    [
        (
            "overdue",
            lambda state: state.work("7-x", function="shop.mail", overdue=[("b", NOW)]),
            "keeps its slot, for up to 0 s: 'b' in process 7 on n1",
        ),
        ("frozen", lambda state: end(state, "hung", "frozen"), "doesn't answer, for up to 0 s: 'a' in process 7 on n1"),
        ("suspect", die_twice, "1 interrupted again and again by the death of their processes: 'a'"),
        ("cut_off", lambda state: [end(state, "stopped", "cut_off") for _ in range(2)], "may never finish: 'a'"),
        ("undecodable", lambda state: end(state, "postponed", "undecodable"), "a worker can't decode them: 'a'"),
        (
            "options",
            lambda state: state.work("8-y", function="shop.mail", limit=2),
            "limit=2 in process 8 on n1, but limit=None in process 7",
        ),
        ("functions", lambda state: state.work("8-y", function="blog.mail"), "blog.mail in process 8 on n1, shop.mail in process 7 on n1"),
    ],
)
def test_each_trouble_has_a_warning_and_a_metric_but_blocks_no_deploy(state, kind, cause, words):
    state.work("7-x", function="shop.mail")
    state.enqueue("a")
    assert report(state, NOW).warnings == ()
    cause(state)
    warnings = report(state, NOW).warnings
    assert sum(words in text for text in warnings) == 1 and "SECRET" not in str(warnings), warnings
    assert {name for name, value in series(state).items() if value and "troubles" in name} == {
        f'coterie_task_troubles{{kind="{kind}",task="mail"}}'
    }
    assert status_code(status_document(with_warnings(ClusterStatus(True, 1, "n1", "", (), ()), warnings)), work=False) == OK


def test_workers_that_stop_or_cannot_name_their_function_cause_no_warning(state):
    state.work("p", function="shop.mail")
    state.work("q", slots=LEAVING, function="old.mail", retries=9)
    state.work("r", function="?")
    state.work("s")
    assert report(state, NOW).warnings == ()


def test_a_result_that_goes_early_is_a_warning_for_a_quarter_of_an_hour(state):
    state.limit(ended_bytes=500)
    state.work(function="shop.mail")
    state.enqueue("a", "b")
    state.end("a")
    state.end("b")
    assert report(state, NOW + 899_000).warnings[0].startswith("task 'mail': 1 results were dropped early")
    assert series(state)['coterie_task_evicted_timestamp_seconds{task="mail"}'] == NOW / 1000
    assert report(state, NOW + 900_000).warnings == ()


def test_a_queue_has_a_backlog_and_a_warning_without_any_worker(state):
    state.work(function="shop.mail")
    for task_id, name, due in (("a", "scan", 0), ("b", "crop", 0), ("c", "scan", NOW + HOUR), ("d", "paused", 0)):
        state.do(Enqueue(task_id, name, b"", due=due, time=NOW, queue="ocr"))
    state.do(ChangeTasks("pause", name="paused"))
    found = series(state)
    assert [found[f'coterie_queue_{what}{{queue="{name}"}}'] for what in ("backlog", "workers") for name in ("ocr", "default")] == [
        2,
        0,
        0,
        1,
    ]
    assert all("no process serves the queue 'ocr'" in text for text in report(state, NOW).warnings) and report(state, NOW).warnings
    assert [task.id for task in decode_tasks(listing(state.tasks, "", "waiting", 0, 9, "ocr"))] == ["a", "b", "d"]
    assert decode_tasks(listing(state.tasks, "", "", 0, 9, "default")) == []


def test_priority_expiry_and_progress_are_shown(state):
    state.work(function="shop.mail")
    state.do(Enqueue("a", "mail", b"", time=NOW, headers={"value": "SECRET\x1b[2J"}))
    state.do(NoteAttempt("a", state.tasks.running["a"].run.token, "progress", NOW, 3, 12, "SECRET page"))
    state.do(Enqueue("b", "mail", b"", time=NOW, priority=7, expires=NOW + HOUR))
    found = series(state)
    assert (found['coterie_task_priority{task="mail"}'], found['coterie_task_progress_ratio{task="mail"}']) == (7, 0.25)
    assert (shown(state, "b")["priority"], shown(state, "b")["expires"]) == (7, (NOW + HOUR) / 1000)
    page = listing(state.tasks, "", "", 0, 9)
    assert "3 of 12 SECRET page" in printed(tables.tasks_view, tasks_document(page, 9, Role.OPERATE))
    assert "value = SECRET\\x1b[2J" in printed(tables.task_view, shown(state, "a"))
    assert "SECRET" not in str([tasks_document(page, 9, Role.READ), shown(state, "a", Role.READ)])
    state.do(AdvanceTasks(NOW + HOUR))
    assert report(state, NOW).queues[0].expired == series(state)['coterie_task_events_total{event="expired",task="mail"}'] == 1


@pytest.mark.parametrize("label", ["shop.tasks.reindex", ""])
def test_a_task_of_django_is_shown_with_its_function_and_traceback(state, label):
    name, call = "django:default:search", b'{"function":"shop.tasks.reindex","args":[]}'
    notes = json.dumps({"attempts": [{"traceback": 'Traceback:\n  File "tasks.py"\nValueError: \x1b[2Jno\n'}]}).encode()
    state.work(name=name, function="backend.run")
    state.do(Enqueue("a", name, pack({"call": call}), time=NOW, label=label))
    state.do(EndAttempt("a", state.tasks.running["a"].run.token, "rejected", notes, "ValueError", time=NOW))
    assert "1 failed for good, lately of shop.tasks.reindex" in report(state, NOW).warnings[0]
    (task,) = tasks_document(listing(state.tasks, "shop.tasks.reindex", "failed", 0, 9), 9, Role.READ)["tasks"]
    assert (task["name"], task["function"], task["queue"]) == (name, "shop.tasks.reindex", "search")
    lines = [line.split(maxsplit=1)[-1].rstrip() for line in printed(tables.task_view, shown(state, "a")).splitlines()]
    assert lines[-3:] == ["Traceback:", '"tasks.py"', "\\x1b[2Jno"]
    assert shown(state, "a", Role.READ)["traceback"] is None


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (
            pack({"a call of coterie 0.3.0": [[None, "", b"1"], ["to", "to", b'"a"']]}),
            [{"name": "[0]", "value": 1}, {"name": "to", "value": "a"}],
        ),
        (b"\x91\x01", [{"name": "", "data": "kQE="}]),
    ],
)
def test_arguments_of_every_form_are_shown(state, arguments, expected):
    state.do(Enqueue("a", "mail", arguments, time=NOW))
    assert shown(state, "a")["arguments"] == expected


def test_many_jobs_with_one_trouble_share_a_warning():
    jobs = [
        *(JobStatus(f"sync-{number}", processes=1, failures=1) for number in range(27)),
        JobStatus("old"),
        JobStatus("off", paused=True),
    ]
    failing, unserved = job_warnings(jobs)
    assert failing.startswith("jobs: the last run of 27 jobs ('sync-0', 'sync-1', 'sync-2' and 24 more) failed")
    assert unserved.startswith("no process runs the job 'old'")

"""What the status and the metrics say about tasks and locks."""

from __future__ import annotations

import random

import attrs
from prometheus_client.parser import text_string_to_metric_families

from coterie.actors.management.access import HIDDEN
from coterie.actors.management.requests import parse_status, status_document
from coterie.actors.management.tasks_api import task_document, tasks_document
from coterie.actors.metrics.metrics import Metrics
from coterie.actors.metrics.tasks import MOST_NAMES, OTHERS
from coterie.actors.state import queries, task_reports, tasks
from coterie.actors.state.commands import Acquire, EndProcess, Release
from coterie.actors.state.state import SharedState
from coterie.actors.state.task_commands import LEAVING, AdvanceTasks, ChangeTasks, EndAttempt, Enqueue, Work, decode_tasks
from coterie.actors.state.task_reports import listing, report
from coterie.proto.packing import pack
from coterie.transport.tokens import Role
from tests.product.management_world import STATUS
from tests.unit.test_state_tasks import HOUR, NOW, State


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


def test_a_nearly_full_queue_and_dropped_tasks_are_warnings(monkeypatch):
    state = State()
    state.work()
    state.enqueue(*"abcd")
    monkeypatch.setattr(task_reports, "MAX_OPEN_BYTES", state.tasks.open_bytes * 5 // 4)
    monkeypatch.setattr(tasks, "MAX_ENDED_BYTES", state.tasks.open_bytes // 4)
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
    assert (len(found.warnings), found.warnings[-1]) == (10, "tasks: 252 more warnings; see clusterctl tasks")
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


def test_another_thread_lists_a_long_queue_from_a_copy():
    state = State()
    state.enqueue(*map(str, range(queries.FEW + 1)))
    assert queries.is_bulk(state, "tasks", pack(("", "", 0, 2)))
    page = listing(state.tasks, "mail", "waiting", 0, 2)
    state.do(ChangeTasks("cancel"))
    assert [(task.id, task.arguments) for task in decode_tasks(page())] == [("0", b""), ("1", b"")]


def test_the_role_read_sees_no_arguments_results_or_errors():
    state = State()
    state.work()
    state.do(Enqueue("a", "mail", pack({"to": b'"Alice"'}), time=NOW))
    state.do(EndAttempt("a", state.tasks.running["a"].run.token, "rejected", b'"notes"', error="password refused", time=NOW))
    one, page = queries.answer(queries.Sources(state, None, None, 0.0), "task", pack(("a",))), listing(state.tasks, "", "", 0, 9)()
    assert task_document(one, Role.OPERATE)["arguments"] == [{"name": "to", "value": "Alice"}]
    assert task_document(one, Role.OPERATE)["result"] == {"value": "notes"}
    assert [task_document(one, Role.READ)[field] for field in ("arguments", "result", "hidden")] == [None, None, True]
    for role, error in ((Role.READ, HIDDEN), (Role.OPERATE, "password refused")):
        assert task_document(one, role)["error"] == tasks_document(page, 9, role)["tasks"][0]["error"] == error


def test_a_status_arrives_with_its_tasks_and_that_of_an_old_node_has_none():
    state = State()
    state.enqueue("a")
    status = attrs.evolve(STATUS, tasks=report(state, NOW + 1500).queues)
    document = status_document(status)
    assert parse_status(document) == status
    del document["Tasks"]
    assert parse_status(document).tasks == ()

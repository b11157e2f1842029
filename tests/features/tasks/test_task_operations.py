"""Operators see tasks and act on them: the status, metrics, HTTP and `coterie tasks`."""

from __future__ import annotations

import json
import logging
import os
import re
import threading
import time

import httpx
import pytest
from click.testing import CliRunner

from coterie import LockLost, RejectRecord, TaskCancelled, current_run
from coterie.cli import commands
from coterie.state.codec import encode
from coterie.state.messages import request, request_encoded
from coterie.state.tasks.commands import MAX_STEP, Enqueue
from coterie.testing import LocalCluster
from tests.support.processes import child_functions
from tests.support.waiting import PATIENT, eventually

HOSTILE = "[red]a\x1b[2J\nb"


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(2, **PATIENT) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def http(cluster):
    """A client of the follower."""
    with httpx.Client(base_url=f"http://{cluster['n2'].ref.addresses()['http']}", timeout=30, trust_env=False) as client:
        yield client


@pytest.fixture
def ctl(cluster):
    def run(*arguments, code=0, table=False):
        flags = ["--addr", cluster["n2"].ref.addresses()["http"], "--output", "table" if table else "json"]
        result = CliRunner().invoke(commands, [*arguments, *flags], env={"COLUMNS": "200"})
        assert result.exit_code == code, result.output
        return result.output if table or code else json.loads(result.stdout)

    return run


def queue(cluster, name):
    return next((each for each in cluster["n2"].status().tasks if each.name == name), None)


def warnings(cluster, name):
    return [text for text in cluster["n2"].status().warnings if text.startswith(f"task {name!r}")]


def enqueue_earlier(cluster, name, task_id, seconds, key=""):
    cluster["n1"].ref.ask(request(Enqueue(task_id, name, b"\x80", key, time=int((time.time() - seconds) * 1000))))


def test_a_task_that_no_process_knows_is_a_warning_until_its_worker_comes(cluster, ctl):
    enqueue_earlier(cluster, "new", "new-1", 600)
    (warning,) = warnings(cluster, "new")
    assert warning.startswith("task 'new': 1 waiting, the oldest for 10 min, and no process knows this task")
    assert re.search(r"new +1 +0:10:\d\d +0 +0 +0 +0", ctl("status", code=1, table=True))
    assert cluster["n1"].task(name="new")(lambda: 7).get_result("new-1").result(30) == 7
    found = queue(cluster, "new")
    assert (found.waiting, found.oldest, found.workers, found.succeeded, warnings(cluster, "new")) == (0, None, 1, 1, [])
    assert ctl("tasks", "show", "new-1")["result"] == {"value": 7}


def test_the_status_says_whether_slots_or_a_key_hold_tasks_back(cluster, ctl):
    started = threading.Semaphore(0)

    @cluster["n1"].task(concurrency=2)
    def hangs() -> None:
        started.release()
        current_run().stopping.wait(60)

    first = hangs.using(key="customer").enqueue()
    assert started.acquire(timeout=30)
    enqueue_earlier(cluster, "hangs", "held", 400, key="customer")
    assert 400 <= queue(cluster, "hangs").oldest < 460
    assert "behind earlier tasks with the same key" in warnings(cluster, "hangs")[0]
    second = hangs.enqueue()
    assert started.acquire(timeout=30)
    assert "all slots are busy" in warnings(cluster, "hangs")[0]
    listed = ctl("tasks", "list", "hangs", "--state", "running", table=True)
    assert re.search(rf"{first.id} .* since [\d-]+ [\d:]+ {re.escape(time.strftime('%Z'))} on n1, process {os.getpid()}", listed)
    assert "cancel it first" in ctl("tasks", "delete", first.id, code=1)
    assert ctl("tasks", "cancel", "--all", "--name", "hangs") == {"count": 1}
    ctl("tasks", "cancel", first.id, second.id, table=True)
    eventually(lambda: queue(cluster, "hangs").running == 0, "both functions have stopped")
    assert warnings(cluster, "hangs") == []


def test_failed_tasks_are_shown_and_retried_and_deleted(cluster, ctl, caplog):
    broken = [True]

    @cluster["n1"].task
    def mail(to: str, *copies: str, raw: bytes = b"") -> str:
        if broken:
            raise RejectRecord(HOSTILE)
        return to

    tasks = [mail.using(id=name).enqueue(HOSTILE, "b", raw=b"NaN") for name in (HOSTILE, "m2", "m3", "m4")]
    eventually(lambda: queue(cluster, "mail").failed == 4, "all have failed")
    assert "4 failed for good" in warnings(cluster, "mail")[0]
    assert "4 failed for good" in ctl("status", code=1)
    assert "4 failed for good" in " ".join(ctl("status", "--wait", "60s")["Warnings"])
    shown = ctl("tasks", "show", HOSTILE)
    assert (shown["state"], shown["attempts"], HOSTILE in shown["error"]) == ("failed", 1, True)
    assert shown["arguments"] == [{"name": "to", "value": HOSTILE}, {"name": "copies[0]", "value": "b"}, {"name": "raw", "data": "TmFO"}]
    for arguments in (("show", HOSTILE), ("list", "mail")):
        table = ctl("tasks", *arguments, table=True)
        assert "\x1b" not in table and r"[red]a\x1b[2J\nb" in table

    broken.clear()
    assert ctl("tasks", "retry", HOSTILE) == {"id": HOSTILE, "count": 1}
    assert tasks[0].result(30) == HOSTILE
    assert "only a failed task can be retried" in ctl("tasks", "retry", HOSTILE, code=1)
    assert ctl("tasks", "delete", "m2") == {"id": "m2", "count": 1}
    assert "there is no task with this id" in ctl("tasks", "show", "m2", code=1)
    assert ctl("tasks", "retry", "--all", "--name", "mail") == {"count": 2}
    assert [task.result(30) for task in tasks[2:]] == [HOSTILE] * 2
    assert warnings(cluster, "mail") == []
    logged(caplog, r"retry-tasks name='mail', asked by 127\.0\.0\.1:\d+: count=2 more=False")


def test_delete_frees_an_id_whose_result_has_gone(cluster, ctl):
    cluster["n1"].task(name="brief", keep=0)(lambda: None)
    command = Enqueue("only-id", "brief", b"\x80", time=int(time.time() * 1000), call=b"digest", id_lifetime=3_600_000)
    cluster["n1"].ref.ask(request(command))
    eventually(lambda: cluster["n1"].task_result("only-id").status() == "succeeded")
    assert ctl("tasks", "delete", "only-id") == {"id": "only-id", "count": 1}
    assert "there is no task with this id" in ctl("tasks", "delete", "only-id", code=1)


def logged(caplog, pattern):
    def found():
        audit = [record for record in caplog.records if record.name == "coterie.n2.audit" and record.levelno == logging.WARNING]
        return any(re.fullmatch(pattern, record.getMessage()) for record in audit)

    eventually(found, f"the log has {pattern}")


def test_a_paused_task_waits_until_it_is_resumed(cluster, ctl):
    task = cluster["n1"].task(name="report")(lambda: "done")
    task.enqueue().result(30)
    assert ctl("tasks", "pause", "report", table=True) == "report: paused\n"
    waiting = task.enqueue()
    found = queue(cluster, "report")
    assert (found.paused, found.waiting, waiting.status(), warnings(cluster, "report")) == (True, 1, "waiting", [])
    assert "1, paused" in ctl("tasks", table=True)
    ctl("tasks", "resume", "--all")
    assert waiting.result(30) == "done"


def test_a_long_queue_is_listed_in_pages_and_cancelled_in_steps(cluster, ctl, http):
    ids = [f"many-{number}" for number in range(MAX_STEP + 100)]
    for start in range(0, len(ids), 100):
        batch = [encode(Enqueue(each, "many", b"\x80", time=int(time.time() * 1000))) for each in ids[start : start + 100]]
        cluster["n1"].ref.ask(request_encoded(batch, None))
    pages = [ctl("tasks", "list", "many", "--limit", "700")]
    while pages[-1]["next"]:
        pages.append(ctl("tasks", "list", "many", "--limit", "700", "--after", str(pages[-1]["next"])))
    assert (len(pages), [task["id"] for page in pages for task in page["tasks"]]) == (3, ids)
    assert len(http.get("/tasks?name=many").json()["tasks"]) == 100
    assert ctl("tasks", "cancel", "--all", "--name", "many") == {"count": len(ids)}
    with pytest.raises(TaskCancelled):
        cluster["n1"].task_result(ids[-1]).result(30)


def test_a_forced_cancel_reaches_the_attempt_and_says_that_a_thread_goes_on(cluster, ctl):
    started, release = threading.Event(), threading.Event()
    task = cluster["n1"].task(name="deaf")(lambda: started.set() or release.wait(60)).enqueue()
    assert started.wait(30)
    try:
        assert "its thread can't be killed" in ctl("tasks", "cancel", task.id, "--force", table=True)
        run = ctl("tasks", "show", task.id)["run"]
        assert (run["cancelled"], run["forced"], run["child"]) == (True, True, False)
    finally:
        release.set()


def test_a_forced_cancel_kills_a_child(cluster, ctl, tmp_path):
    notes = tmp_path / "notes"
    task = cluster["n1"].task(process=True, grace=0)(child_functions.spin).enqueue(str(notes))
    eventually(lambda: child_functions.noted(notes), within=90)
    assert "its child process is killed" in ctl("tasks", "cancel", task.id, "--force", table=True)
    with pytest.raises(TaskCancelled):
        task.result(60)
    assert not child_functions.runs(child_functions.noted(notes)[0])


def test_the_leader_logs_two_functions_under_one_name(cluster, caplog):
    def first() -> None: ...
    def second() -> None: ...

    cluster["n1"].task(name="twice")(first)
    cluster["n2"].task(name="twice")(second)
    eventually(lambda: any(re.search("'twice': 2 different functions.*second", each.getMessage()) for each in caplog.records), within=60)
    assert ".first() in process" in warnings(cluster, "twice")[0]


def test_unclear_requests_change_nothing(cluster, ctl, http):
    kept = cluster["n1"].task(name="kept")(lambda: None).using(delay="1h").enqueue()
    unclear = [
        {},
        {"id": ""},
        {"name": ""},
        {"all": False},
        {"id": "a", "all": True},
        {"name": "kept", "key": "a"},
        {"id": 7},
        {"id": "\ud800"},
    ]
    for body in [*unclear, {"name": "kept", "force": True}, {"id": kept.id, "force": "maybe"}]:
        assert http.post("/cancel-tasks", content=json.dumps(body)).status_code == 400, body
    assert http.post("/pause-tasks", json={"id": kept.id}).status_code == 400
    for path in ("/task", "/tasks?limit=0", "/tasks?limit=1001", "/tasks?after=-1", "/tasks?state=lost", "/tasks?stat=failed"):
        assert http.get(path).status_code == 400, path
    for arguments in (("cancel",), ("cancel", "--name", "kept"), ("cancel", kept.id, "--all"), ("cancel", "--all", "--force"), ("pause",)):
        assert "nothing was" in ctl("tasks", *arguments, code=2)
    for arguments in (("cancel", "--all", "--name", ""), ("cancel", "--all", "--name", "kep"), ("pause", "kep")):
        assert "there is no task with the name" in ctl("tasks", *arguments, code=1)
    assert (kept.status(), queue(cluster, "kept").delayed, queue(cluster, "kept").paused) == ("delayed", 1, False)


def test_the_metrics_show_tasks_and_locks_and_the_log_shows_a_broken_lock(cluster, ctl, http, caplog):
    def value(series):
        found = re.search(rf"^{re.escape(series)} (\S+)$", http.get("/metrics").text, re.MULTILINE)
        return float(found[1]) if found else 0

    enqueue_earlier(cluster, "late", "late-1", 100)
    cluster["n1"].task(name="late")(lambda: None).get_result("late-1").result(30)
    enqueue_earlier(cluster, "unknown", "unknown-1", 200)
    before = time.time()
    with pytest.raises(LockLost), cluster["n1"].lock("import") as held:
        eventually(lambda: value("coterie_lock_oldest_seconds"), "the metrics are refreshed", within=30)
        age = value("coterie_lock_oldest_seconds")
        ctl("locks", "break", "import")
        assert held.lost.wait(30)
    assert 0 < age <= time.time() - before + 0.01
    assert 100 <= value('coterie_task_wait_seconds_total{task="late"}') < 160
    assert 200 <= value('coterie_task_oldest_seconds{task="unknown"}') < 260
    assert value('coterie_task_outcomes_total{outcome="succeeded",task="late"}') == 1
    assert value('coterie_tasks{state="waiting",task="unknown"}') == 1
    ctl("tasks", "cancel", "unknown-1")
    logged(caplog, r"break-lock lock='import', asked by 127\.0\.0\.1:\d+: broken=True")

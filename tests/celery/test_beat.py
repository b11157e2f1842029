"""Every replica runs beat, and each run is sent once."""

import contextlib
import os
import signal
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgpack
import pytest
from celery import Celery, signals
from celery.beat import Service

from coterie import Cluster
from coterie.actors.state.commands import BreakLock
from coterie.actors.state.messages import StateRead, request
from coterie.celery import beat, process
from coterie.proto.packing import pack
from tests.waiting import TIMEOUT, eventually


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """The node for development, which every process in `tmp_path` finds."""
    monkeypatch.chdir(tmp_path)
    with Cluster.from_env() as cluster:
        process.use(cluster)
        yield cluster
        process.use(None)


class Replica:
    """A beat with Celery's default scheduler and an hourly task, in a thread of its own."""

    def __init__(self, file, now, sent):
        app = Celery(broker="memory://", set_as_current=False)
        app.conf.update(coterie_beat=True, beat_schedule={"report": {"task": "report", "schedule": 3600}}, result_expires=None)
        app.now = lambda: now[0]
        app.send_task = lambda *_, **__: sent.append(file.name)
        self._thread = ThreadPoolExecutor(1)
        self._service = Service(app, schedule_filename=str(file))
        self._thread.submit(lambda: self._service.scheduler).result()
        signals.beat_init.send(sender=self._service)

    def tick(self):
        for _ in range(3):
            self._thread.submit(self._service.scheduler.tick).result()

    def close(self):
        self._thread.submit(self._service.sync).result()
        self._thread.shutdown()


@pytest.mark.smoke
def test_the_next_beat_continues_where_the_last_one_ended(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(beat, "PATIENCE", 0)
    now, sent = [datetime(2030, 1, 1, tzinfo=UTC)], []
    a, b = Replica(tmp_path / "a", now, sent), Replica(tmp_path / "b", now, sent)

    def after(minutes, *replicas):
        now[0] += timedelta(minutes=minutes)
        for replica in replicas:
            replica.tick()
        return sent

    assert after(0, a, b) == []
    assert after(61, a, b) == ["a"]
    cluster.ref.ask(request(BreakLock("celery-beat")))  # as if its lease had ended
    eventually(a._service.scheduler._active[0].lost.is_set)
    assert after(30, b, a) == ["a"]
    assert after(31, a, b) == ["a", "b"]
    b.close()
    assert after(59, a) == ["a", "b"]
    assert after(2, a) == ["a", "b", "a"]
    a.close()


def test_two_beats_of_a_django_project_send_once_and_replace_each_other(cluster, tmp_path):
    env = {key: value for key, value in os.environ.items() if not key.startswith(("COTERIE_", "CELERY_", "DJANGO_"))}
    env |= {"PYTHONPATH": str(Path(__file__).parents[2]), "C_FORCE_ROOT": "1"}
    subprocess.run([sys.executable, "-m", "tests.celery.diary.prepare"], cwd=tmp_path, env=env, check=True)

    def places():
        return msgpack.unpackb(cluster.ref.ask(StateRead("locks", pack(())))).get("diary/celery-beat", [])

    def sql(statement):
        with contextlib.closing(sqlite3.connect(tmp_path / "diary.sqlite3", timeout=TIMEOUT)) as database, database:
            return database.execute(statement).fetchall()

    def runs():
        return dict(sql("SELECT name, total_run_count FROM django_celery_beat_periodictask WHERE task = 'remind'"))

    with contextlib.ExitStack() as stack:

        def celery(*arguments):
            log = stack.enter_context((tmp_path / "celery.log").open("a"))
            command = [sys.executable, "-m", "celery", "-A", "tests.celery.diary", *arguments, "-l", "info"]
            started = stack.enter_context(subprocess.Popen(command, cwd=tmp_path, env=env, stdout=log, stderr=log))
            stack.callback(started.kill)
            return started

        active = celery("beat")
        celery("worker", "--pool", "solo", "--without-mingle")
        eventually(lambda: runs()["first"], within=3 * TIMEOUT)
        standby = celery("beat")
        eventually(lambda: len(places()) == 2, within=3 * TIMEOUT)
        sql("UPDATE django_celery_beat_periodictask SET enabled = 1")  # only a beat that reads the schedule anew sees this
        active.kill()
        reminders = tmp_path / "reminders"
        eventually(lambda: reminders.exists() and "second\n" in reminders.read_text(), within=3 * TIMEOUT)
        eventually(lambda: runs()["second"])
        standby.send_signal(signal.SIGTERM)
        assert standby.wait(TIMEOUT) == 0
        assert places() == []
    assert reminders.read_text() == "first\nsecond\n"
    assert runs() == {"first": 1, "second": 1}

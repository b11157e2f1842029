"""Every replica runs beat, and each run is sent once."""

import contextlib
import os
import signal
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import msgpack
import pytest
from celery import Celery, signals
from celery.beat import PersistentScheduler, Scheduler, Service

from coterie import Cluster
from coterie.celery import beat
from coterie.proto.packing import pack
from coterie.state.commands import BreakLock
from coterie.state.messages import StateRead, request
from tests.support.packages import installed
from tests.support.ports import free_entry
from tests.support.waiting import TIMEOUT, eventually


@pytest.fixture
def development(tmp_path, monkeypatch):
    """The node for development, which every process in `tmp_path` finds."""
    monkeypatch.chdir(tmp_path)
    with Cluster.from_env() as cluster:
        yield cluster


class Subclass(PersistentScheduler):
    def should_sync(self):
        return False


class WithStorage(Scheduler):
    def sync(self):
        """Stands for storage that the replicas don't share."""


class Dynamic(Scheduler):
    def tick(self):
        if "late" not in self.schedule:
            self.add(name="late", task="report", schedule=3600)
        return super().tick()


def add_hourly(name):
    def handler(sender, **_):
        assert isinstance(sender.scheduler, sender.scheduler_cls)
        del sender.scheduler.schedule["report"]
        sender.scheduler.add(name=name, task="report", schedule=3600)

    return handler


def add_to_settings(sender, **_):
    sender.scheduler.schedule.clear()
    sender.app.add_periodic_task(3600, sender.app.signature("report", ["long" * 300]))


def replace_by(kind, closes=False):
    def handler(sender, **_):
        if closes:
            sender.scheduler.close()
        sender.scheduler = kind(sender.app, schedule_filename=f"{sender.schedule_filename}.new")
        del sender.scheduler.schedule["report"]
        sender.scheduler.add(name="added", task="report", schedule=3600)

    return handler


VARIANTS = {
    "default": {"setting": True},
    "subclass": {"scheduler": Subclass},
    "in memory": {"scheduler": Scheduler},
    "entry of a tick": {"scheduler": Dynamic, "on_init": lambda sender, **_: sender.scheduler.schedule.clear()},
    "entry of a signal": {"on_init": add_hourly("added")},
    "entry of a signal, with storage": {"scheduler": WithStorage, "on_init": add_hourly("added")},
    "replaced": {"on_init": replace_by(Scheduler)},
    "closed and replaced": {"on_init": replace_by(PersistentScheduler, closes=True)},
    "replaced, with storage": {"on_init": replace_by(WithStorage)},
    "long names": {"on_init": add_to_settings, "setting": "long" * 100},
    **{f"name {name!a}": {"on_init": add_hourly(name)} for name in ("", 7, "\ud800")},
}


class Replica:
    """A beat with an hourly task, in a thread of its own."""

    def __init__(self, file, now, sent, scheduler=None, on_init=lambda **_: None, setting=True):
        app = Celery(broker="memory://", set_as_current=False)
        app.conf.update(coterie_beat=setting, beat_schedule={"report": {"task": "report", "schedule": 3600}}, result_expires=None)
        app.now = lambda: now[0]
        app.send_task = lambda *_, **__: sent.append(file.name)
        self._thread = ThreadPoolExecutor(1, initializer=app.set_current)
        self._service = Service(app, schedule_filename=str(file), scheduler_cls=scheduler)
        self._first = self._thread.submit(lambda: self._service.scheduler).result()
        signals.beat_init.connect(on_init, sender=self._service)
        answers = self._thread.submit(signals.beat_init.send, sender=self._service).result()
        signals.beat_init.disconnect(on_init, sender=self._service)
        assert not any(error for _, error in answers)

    def tick(self):
        for _ in range(3):
            self._thread.submit(self._service.scheduler.tick).result()

    def close(self):
        self._thread.submit(self._service.sync).result()
        if isinstance(self._first, PersistentScheduler):  # A handler may have replaced it, and only its own thread can close its file.
            self._thread.submit(self._first._store.close).result()
        self._thread.shutdown()


@pytest.mark.smoke
@pytest.mark.parametrize("variant", VARIANTS)
def test_the_next_beat_continues_where_the_last_one_ended(cluster, tmp_path, monkeypatch, variant):
    monkeypatch.setattr(beat, "PATIENCE", 0)
    now, sent = [datetime(2030, 1, 1, tzinfo=UTC)], []
    a, b = (Replica(tmp_path / name, now, sent, **{"setting": variant} | VARIANTS[variant]) for name in "ab")

    def after(minutes, *replicas):
        now[0] += timedelta(minutes=minutes)
        for replica in replicas:
            replica.tick()
        return sent

    assert after(0, a, b) == []
    assert after(61, a, b) == ["a"]
    held = a._service.coterie_beat._turn.held
    cluster.ref.ask(request(BreakLock(held.name)))  # as if its lease had ended
    eventually(held.lost.is_set)
    assert after(30, b, a) == ["a"]
    assert after(31, a, b) == ["a", "b"]
    b.close()
    assert after(59, a) == ["a", "b"]
    assert after(2, a) == ["a", "b", "a"]
    a.close()
    with pytest.raises(SystemExit):
        a._service.scheduler.tick()


def test_two_beats_of_a_django_project_send_once_and_replace_each_other(development, tmp_path):
    env = {key: value for key, value in os.environ.items() if not key.startswith(("COTERIE_", "CELERY_", "DJANGO_"))}
    # django-celery-beat excludes the latest Django, so it gets packages of its own.
    packages = "django-celery-beat django==6.0.* django-timezone-field python-crontab cron-descriptor<2"
    env |= installed(tmp_path, *packages.split()) | {"C_FORCE_ROOT": "1"}
    subprocess.run([sys.executable, "-m", "tests.features.celery.diary.prepare"], cwd=tmp_path, env=env, check=True)

    def places():
        return msgpack.unpackb(development.ref.ask(StateRead("locks", pack(())))).get("diary/celery-beat", [])

    def sql(statement):
        with contextlib.closing(sqlite3.connect(tmp_path / "diary.sqlite3", timeout=TIMEOUT)) as database, database:
            return database.execute(statement).fetchall()

    def runs():
        return dict(sql("SELECT name, total_run_count FROM django_celery_beat_periodictask WHERE task = 'remind'"))

    with contextlib.ExitStack() as stack:

        def celery(*arguments):
            log = stack.enter_context((tmp_path / "celery.log").open("a"))
            command = [sys.executable, "-m", "celery", "-A", "tests.features.celery.diary", *arguments, "-l", "info"]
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


INTERRUPTED = """
import contextlib, signal, sqlite3, time
from celery.beat import Scheduler

def note(event):
    with open("events", "a") as events:
        print(event, file=events)

class Sends(Scheduler):
    def setup_schedule(self):
        self.database = sqlite3.connect(":memory:")
        self.add(name="often", task="often", schedule=0.001)

    def apply_async(self, *args, **options):
        with contextlib.closing(self.database.cursor()):
            self.interrupt()
        note("sent")

    def interrupt(self):
        signal.raise_signal(signal.SIGTERM)

    def sync(self):
        self.database.close()  # as django-celery-beat does
        note("closed")

    def should_sync(self):
        return False

class Blocks(Sends):
    def interrupt(self):
        super().interrupt()
        time.sleep(3600)

class InWorker(Sends):
    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        signal.signal(signal.SIGINT, lambda *_: None)  # The worker's handler doesn't stop its beat.

    def interrupt(self):
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGTERM, signal.SIGINT):
            signal.raise_signal(number)

class Fails(Blocks):
    def tick(self):
        try:
            return super().tick()
        except SystemExit:
            raise OSError("the disk is full")
"""


@pytest.mark.parametrize(
    ("scheduler", "sent", "code"),
    [
        ("Sends", ["sent"], 0),
        ("InWorker", ["sent"], 0),
        pytest.param("Blocks", [], 0, marks=pytest.mark.ci),
        pytest.param("Fails", [], 1, marks=pytest.mark.ci),
    ],
)
def test_sigterm_lets_a_send_end_before_it_closes_the_scheduler(development, tmp_path, scheduler, sent, code):
    env = {key: value for key, value in os.environ.items() if not key.startswith(("COTERIE_", "CELERY_", "DJANGO_"))}
    (tmp_path / "celeryconfig.py").write_text("broker_url = 'coterie://'\ncoterie_beat = True")
    (tmp_path / "interrupted.py").write_text(INTERRUPTED)
    command = [sys.executable, "-m", "celery", "beat", "--scheduler", f"interrupted:{scheduler}"]
    ended = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert ended.returncode == code, ended.stderr
    assert ("the disk is full" in ended.stderr) == (code == 1)
    assert (tmp_path / "events").read_text().split() == ["closed", *sent, "closed"]  # The first scheduler only waits for the turn.
    assert not msgpack.unpackb(development.ref.ask(StateRead("locks", pack(()))))


@pytest.mark.long
@pytest.mark.parametrize("outage", [signal.SIGSTOP, signal.SIGKILL])
def test_sigterm_stops_the_active_and_the_waiting_beat_in_an_outage(tmp_path, outage):
    env = {key: value for key, value in os.environ.items() if not key.startswith(("COTERIE_", "CELERY_", "DJANGO_"))}
    env |= {"COTERIE_HOSTS": free_entry(), "COTERIE_REQUEST_TIMEOUT": "600", "PYTHONUNBUFFERED": "1"}
    settings = "broker_url = 'coterie://'\ncoterie_beat = True\nbeat_schedule = {'often': {'task': 'often', 'schedule': 0.001}}"
    (tmp_path / "celeryconfig.py").write_text(settings)
    with contextlib.ExitStack() as stack:

        def start(name, ready, *arguments):
            log = tmp_path / f"{name}.log"
            file = stack.enter_context(log.open("w"))
            started = stack.enter_context(
                subprocess.Popen([sys.executable, "-m", *arguments], cwd=tmp_path, env=env, stdout=file, stderr=file)
            )
            stack.callback(started.kill)
            eventually(lambda: ready in log.read_text())
            return started

        env["COTERIE_DATA"] = str(tmp_path / "node")
        node = start("node", "SIGTERM", "coterie", "run")
        command = "celery", "beat", "-l", "info"
        beats = [start("active", "Sending due task", *command), start("waiting", "no other one", *command)]
        node.send_signal(outage)
        beats.append(start("late", "no other one", *command))
        for each in beats:
            each.terminate()
        assert [each.wait(TIMEOUT) for each in beats] == [0, 0, 0]

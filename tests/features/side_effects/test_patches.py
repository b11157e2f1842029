"""If another version lacks the target of a patch, coterie warns once and the application starts."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PRELUDE = """
import logging, os, sys, types
logging.basicConfig(format="%(message)s")

def empty(*names):
    sys.modules.update({name: types.ModuleType(name) for name in names})
"""
PYTHON = """
import threading, concurrent.futures.thread, concurrent.futures.process, coterie
from coterie.testing import LocalCluster
empty("freezegun", "time_machine")
shutdown = threading._shutdown
del threading._shutdown, threading._register_atexit
with LocalCluster(1) as cluster:
    @cluster.task
    def answer() -> int:
        return 42
    print(answer.enqueue().result(30))
threading._shutdown = shutdown
"""
DJANGO = """
import django
from django.conf import settings
from django.core.management.commands import runserver
from django.db.backends.base.base import BaseDatabaseWrapper
empty("gunicorn.workers.base", "uvicorn.server", "daphne.server")
del runserver.Command.on_bind, BaseDatabaseWrapper.run_and_clear_commit_hooks
databases = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
ours = {"node_id": "n1", "bootstrap": True, "data_dir": "data", "ON_COMMIT": True}
settings.configure(INSTALLED_APPS=["coterie.django"], DATABASES=databases, COTERIE=ours)
django.setup()
from django.db import transaction
from coterie.django import cluster

@cluster.task
def work() -> None: ...

with transaction.atomic():
    work.enqueue()
    transaction.set_rollback(True)
print(42)
"""
CELERY = """
import kombu.transport
del kombu.transport.TRANSPORT_ALIASES
import celery.app.backends, celery.canvas, celery.signals
del celery.app.backends.BACKEND_ALIASES, celery.canvas.uuid
import coterie.celery.channel, coterie.celery.backend
sender = type("Sender", (), {"pool": object(), "app": types.SimpleNamespace(conf={"coterie_beat": True})})()
for _ in range(2):
    celery.signals.worker_ready.send(sender)
    celery.signals.beat_init.send(sender)
    with coterie.celery.resending.sent_once("chord"):
        pass
print(42)
"""


@pytest.mark.parametrize(
    ("program", "targets"),
    [
        (PYTHON, "freezegun time_machine threading._shutdown threading._register_atexit"),
        (
            DJANGO,
            (
                "runserver.Command.on_bind gunicorn.Worker.run uvicorn.Server.startup daphne.Server.run "
                "BaseDatabaseWrapper.run_and_clear_commit_hooks"
            ),
        ),
        (CELERY, "kombu.TRANSPORT_ALIASES celery.BACKEND_ALIASES celery.canvas.uuid celery.BasePool.on_apply celery.Service.scheduler"),
    ],
    ids=["python", "django", "celery"],
)
def test_a_program_runs_without_the_targets(program, targets, tmp_path):
    ended = subprocess.run([sys.executable, "-c", PRELUDE + program], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert (ended.returncode, ended.stdout) == (0, "42\n"), ended.stderr
    assert sorted(re.findall(r"can't patch (\S+)", ended.stderr)) == sorted(targets.split())


def test_the_manual_lists_every_patch():
    source = "".join(path.read_text() for package in ("actors", "coterie") for path in (ROOT / package).rglob("*.py"))
    section = (ROOT / "docs/reference/in-your-process.md").read_text().partition("## All patches")[2].partition("\n## ")[0]
    assert set(re.findall(r'\bpatching\(\s*"([^"]+)"', source)) == set(re.findall(r"(?m)^\| `([^`]+)`", section))

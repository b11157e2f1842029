"""A project that doesn't use an adapter is never affected by it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import django
import pytest

# Serves the project's own `celery`, as if none were installed.
WITHOUT_CELERY = """
import sys
from importlib.machinery import PathFinder

class Finder:
    def find_spec(name, path, target=None):
        return PathFinder.find_spec(name, ["."]) if name == "celery" else None

sys.meta_path.insert(0, Finder)
"""
SETUP = "import django; django.setup()\n"
WORKER = """
import os
from celery import Celery, signals

app = Celery(broker={!r}, backend={!r})

@signals.worker_ready.connect
def ready(**_):
    os.write(1, b"ready")
    os._exit(0)

app.start(["--quiet", "worker", "--pool", "solo"])
"""


def run(folder: Path, program: str, settings: str = "", files: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    for name, text in {"settings.py": f"INSTALLED_APPS = ['coterie.django']\n{settings}", **(files or {})}.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    env = {"DJANGO_SETTINGS_MODULE": "settings", "COTERIE_HOSTS": "127.0.0.1:1,127.0.0.1:11"}  # invalid without a secret
    return subprocess.run([sys.executable, "-c", program], cwd=folder, env=env, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize(
    "files",
    [
        {"celery/start.sh": ""},
        {"celery.py": "print('imported')"},
        {"celery/__init__.py": "print('imported')", "celery/signals.py": "", "celery/app.py": ""},
        {"celery/__init__.py": "raise SyntaxError", "celery/canvas.py": ""},
    ],
    ids=["folder", "module", "package", "too old for this Python"],
)
def test_django_starts_beside_something_else_named_celery(tmp_path: Path, files: dict[str, str]) -> None:
    ran = run(tmp_path, WITHOUT_CELERY + SETUP, files=files)
    assert (ran.returncode, ran.stdout, ran.stderr) == (0, "", "")


def test_a_worker_on_another_broker_needs_no_settings_of_coterie(tmp_path: Path) -> None:
    ran = run(tmp_path, WORKER.format("memory://coterie", None))
    assert ran.stdout == "ready", ran.stderr


@pytest.mark.parametrize(("broker", "backend"), [("coterie://", None), ("memory://", "coterie://")])
def test_a_worker_that_uses_coterie_refuses_invalid_settings(tmp_path: Path, broker: str, backend: str | None) -> None:
    ran = run(tmp_path, WORKER.format(broker, backend))
    assert (ran.returncode, ran.stdout) == (1, "")
    assert "needs COTERIE_SECRET" in ran.stderr.splitlines()[-1]


def test_rpc_on_another_broker_loads_nothing_more_of_coterie(tmp_path: Path) -> None:
    program = """
import sys, celery, coterie.celery
before = set(sys.modules)
print(type(celery.Celery(broker="memory://", backend="rpc://").backend))
print([name for name in sys.modules.keys() - before if name.startswith("coterie")])
"""
    assert run(tmp_path, program).stdout == "<class 'celery.backends.rpc.RPCBackend'>\n[]\n"


@pytest.mark.parametrize("value", ["None", "{'nightly': 'shop.report'}"])
def test_the_names_of_unused_settings_and_packages_are_free(tmp_path: Path, value: str) -> None:
    files = {f"{name}.py": "print('imported')" for name in ("channels", "sentry_sdk", "django_tasks")}
    program = SETUP + "from coterie.django.project_cluster import has_channel_layer; print(has_channel_layer())"
    ran = run(tmp_path, program, f"TASKS = CHANNEL_LAYERS = {value}", files)
    assert (ran.stdout, ran.stderr) == ("False\n", "")


@pytest.mark.skipif(django.VERSION < (6,), reason="the backend needs the backport")
def test_an_app_named_django_tasks_is_not_the_backport(tmp_path: Path) -> None:
    settings = "INSTALLED_APPS += ['django_tasks']\nTASKS = {'default': {'BACKEND': 'coterie.django.TaskBackend'}}"
    ran = run(tmp_path, SETUP, settings, {"django_tasks/__init__.py": ""})
    assert (ran.returncode, ran.stderr) == (0, "")

"""Finds out whether a test runner or a server has loaded the project.

It reads the call stack. `sys.argv` misses `call_command`, subprocesses inherit environment variables, and production code may import pytest.
A wrong guess would let tests change real data, or keep real writes in memory.
"""

from __future__ import annotations

import hashlib
import multiprocessing
import os
import sys
from typing import Final

from coterie.actors.host_process.django_commands import BUILDS, TESTS, runs_command
from coterie.actors.host_process.frame_names import expect
from coterie.actors.host_process.frames import frames_of, in_test_runner, variables_of

_CELERY_SETTINGS: Final = ("broker_read_url", "broker_write_url", "broker_transport", "result_backend")
_FAMILY_OF_TESTS: Final = "_COTERIE_FAMILY_OF_TESTS"  # a variable; see `pass_on_tests`


def has_test_environment() -> bool:
    """Return whether Django's `setup_test_environment` is in effect."""
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")


def runs_tests() -> bool:
    """Return whether this process runs tests, or loads the project for that."""
    if has_test_environment() or in_test_runner() or os.environ.get(_FAMILY_OF_TESTS) == _family():
        return True
    return runs_command(*TESTS)  # `manage.py test` loads the apps before it creates the runner


def builds_files() -> bool:
    """Return whether this process runs a command of the build of an image."""
    return runs_command(*BUILDS)


def pass_on_tests() -> None:
    """Let the processes that `multiprocessing` spawns count as tests, as forks do.

    The live server of Channels is one. Other subprocesses inherit the variable too, but they begin a family of their own.
    """
    os.environ[_FAMILY_OF_TESTS] = _family()


def _family() -> str:
    """Return a name that only the children of `multiprocessing` share."""
    return hashlib.sha256(multiprocessing.current_process().authkey).hexdigest()  # a child gets the key before it imports anything


def uwsgi_worker() -> int | None:
    """Return the number of this uWSGI worker, 0 in the master, or None elsewhere."""
    number: int | None = getattr(sys.modules.get("uwsgi"), "worker_id", lambda: None)()
    return number


def in_server() -> bool:
    """Return whether a web server, or a Celery worker on coterie, is the caller."""
    return uwsgi_worker() is not None or any(frames_of("gunicorn", "uvicorn", "daphne.cli")) or _in_our_celery_worker()


def _in_our_celery_worker() -> bool:
    if any(frames_of("celery.bin.worker")):
        expect("celery.bin.worker", "worker.callback", "a worker may start despite invalid settings", uses="app", named="worker")
    apps = filter(None, (variables_of(frame).get("app") for frame in frames_of("celery.bin.worker")))
    return any(_names_coterie(getattr(app.conf, setting, None)) for app in apps for setting in _CELERY_SETTINGS)


def _names_coterie(value: object) -> bool:
    """Return whether a URL, an alias, a class's path or a list of URLs is ours."""
    if isinstance(value, list | tuple):
        return any(map(_names_coterie, value))
    return value == "coterie" or str(value).startswith(("coterie:", "coterie."))

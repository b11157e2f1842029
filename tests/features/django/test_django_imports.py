"""A command imports the cluster at its first use, and a worker at its start."""

from __future__ import annotations

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.django_project import Project, project  # noqa: F401 - a fixture

pytestmark = pytest.mark.skipif(not (find_spec("django.tasks") or find_spec("django_tasks")), reason="needs Django 6, or django-tasks")

SETUP = """
import os, sys, django
from django.conf import settings

settings.configure(
    DEBUG=True,
    INSTALLED_APPS=["coterie.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    CACHES={"default": {"BACKEND": "coterie.django.Cache", "LOCATION": "coterie:///pages"}},
    TASKS={"default": {"BACKEND": "coterie.django.TaskBackend", "QUEUES": [], "OPTIONS": {"RETRIES": 2, "KEEP": "1h"}}},
    COTERIE={"REQUEST_TIMEOUT": 60, "LINGER": 100},
)
django.setup()
from django.core.cache import cache
from django.db import transaction
if django.VERSION >= (6,):
    from django.tasks import task
else:
    from django_tasks import task

@task(queue_name="mail")
def double(number):
    return 2 * number

def loaded():
    return {"coterie.cluster", "coterie.actors.messages", "coterie.state", "attrs", "msgpack", "msgspec"} & sys.modules.keys()
"""
COMMAND = """
from unittest import mock
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from coterie.django import Cache, TaskBackend

def refuses(text, create, *arguments):
    try:
        create(*arguments)
    except ImproperlyConfigured as error:
        return text in str(error)

call_command("check")
cache.close()
assert refuses("LOCATION", Cache, "x" * 256, {})
assert refuses("retries=-1", TaskBackend, "other", {"OPTIONS": {"RETRIES": -1}})
assert not loaded(), loaded()
"""
MOCK = """
import coterie.django
with mock.patch("coterie.django.cluster") as fake:
    assert coterie.django.cluster is fake
assert isinstance(coterie.django.cluster, coterie.Cluster)
"""


def run(folder: Path, program: str) -> None:
    ran = subprocess.run([sys.executable, "-c", program], cwd=folder, capture_output=True, text=True, timeout=120, check=False)
    assert ran.returncode == 0, ran.stderr


@pytest.mark.parametrize(
    "then",
    [
        MOCK,
        'assert refuses("ttl must", TaskBackend, "other", {"OPTIONS": {"TTL": 0}})',
        'assert refuses("bytes", TaskBackend, "other", {"QUEUES": ["x" * 2000]})',
        "import django.test.runner; assert 'coterie.cluster' in loaded()",
    ],
    ids=["mock", "lease", "name", "tests"],
)
def test_a_command_checks_the_settings_without_importing_the_cluster(tmp_path: Path, then: str) -> None:
    run(tmp_path, SETUP + COMMAND + then)


GUARDED = """
from coterie.actors.host_process.imports import IMPORTING

class Watcher:
    def find_spec(name, path, target=None):
        assert not name.startswith("coterie.") or IMPORTING._is_owned(), name

sys.meta_path.insert(0, Watcher)
from coterie.django import Cache, cluster
"""


def test_a_fork_must_wait_for_each_late_import(tmp_path: Path) -> None:
    run(tmp_path, SETUP + GUARDED)


CHILD = """
from coterie import Config
from coterie.sdk.link import child_role

child_role.become_child(("coterie.django.project", "project.py", 242, 2), Config(node_id="worker"))
from coterie.django import cluster
assert child_role.own_cluster() is cluster
"""


def test_the_child_of_a_worker_of_0_9_0_finds_its_cluster_in_the_new_files(tmp_path: Path) -> None:
    run(tmp_path, SETUP + CHILD)


AT_ONCE = """
import asyncio, threading
from concurrent.futures import ThreadPoolExecutor

def fork():
    if (pid := os.fork()) == 0:
        from coterie.django import cluster
        os._exit(0)
    return os.waitpid(pid, 0)[1] == 0

def ordered():
    with transaction.atomic():
        result = double.enqueue(21)
        assert transaction.get_connection().run_on_commit
    return result.id

uses = [ordered, lambda: cache.set("a", 1), lambda: cache.set("b", 2), lambda: asyncio.run(cache.aset("c", 3))]
if "gevent" not in sys.modules:  # a child would run the other greenlets too
    uses.append(fork)
else:
    uses[-1] = lambda: cache.set("c", 3)
barrier = threading.Barrier(len(uses))
assert not loaded(), loaded()
with ThreadPoolExecutor(len(uses)) as pool:
    results = list(pool.map(lambda use: (barrier.wait(), use())[1], uses))
assert all(results) and cache.get_many("abc") == {"a": 1, "b": 2, "c": 3}, results

from coterie.django import cluster
cluster.work()
cluster.task_result(results[0]).result(timeout=60)
assert double.get_result(results[0]).return_value == 42
"""


@pytest.mark.long
@pytest.mark.parametrize("start", ["", "from gevent import monkey; monkey.patch_all()"], ids=["threads", "gevent"])
def test_many_first_uses_at_once(project: Project, start: str) -> None:  # noqa: F811
    project.run("python", "-c", start + SETUP + AT_ONCE)


DEPLOY = """
class Removed:
    def find_spec(name, path, target=None):
        if name.startswith("coterie."):
            raise ImportError(f"a deploy has removed {name}")

sys.meta_path.insert(0, Removed)
assert cache.set("a", 1) and cache.incr("a") == 2 and cache.get("a") == 2
with transaction.atomic():
    result = double.enqueue(21)
assert double.get_result(result.id).args == [21]
"""


@pytest.mark.parametrize(
    "module", ["django.core.wsgi", *(pytest.param(name, marks=pytest.mark.long) for name in ("django.core.asgi", "celery.apps.worker"))]
)
def test_a_worker_first_uses_the_backends_after_a_deploy_has_removed_its_files(project: Project, module: str) -> None:  # noqa: F811
    project.run("python", "-c", f"import {module}" + SETUP + DEPLOY)


def test_a_connected_command_first_uses_the_backends_after_a_deploy(project: Project) -> None:  # noqa: F811
    project.run("python", "-c", SETUP + "double.enqueue(1)" + DEPLOY)


FROZEN = """
import freezegun, warnings

warnings.simplefilter("error", RuntimeWarning)
with freezegun.freeze_time("2020-01-01"):
    before = loaded()
    from coterie.django import cluster
    assert loaded() == before  # they would keep freezegun's classes and clocks
"""


def test_a_command_first_uses_the_cluster_while_the_time_is_frozen(tmp_path: Path) -> None:
    pytest.importorskip("freezegun")
    run(tmp_path, SETUP + FROZEN)


DIRECT = """
import threading
from coterie.actors.host_process.imports import IMPORTING

with IMPORTING:  # as in a first use, which would then wait for the other thread's import
    thread = threading.Thread(target=__import__, args=["coterie.django.cache_lock"], daemon=True)
    thread.start()
    thread.join(100)
    assert not thread.is_alive() and "coterie.django.cache_lock" in sys.modules
"""


def test_a_thread_imports_the_errors_of_locks_during_the_first_use_of_another(tmp_path: Path) -> None:
    run(tmp_path, SETUP + DIRECT)


DURING_FIRST_USE = """
import faulthandler, threading
from coterie.actors.host_process import imports

faulthandler.dump_traceback_later(100, exit=True)
lock = imports.IMPORTING
is_waiting = threading.Event()

class WatchedLock:
    def __enter__(self):
        if not lock.acquire(blocking=False):
            is_waiting.set()
            lock.acquire()

    def __exit__(self, *error):
        lock.release()

imports.IMPORTING = WatchedLock()
{setup}
with lock:  # the first use has begun
    thread = threading.Thread(target=__import__, args=["{module}"])
    thread.start()
    is_waiting.wait()
    from coterie.django import cluster
thread.join()
assert sys.modules["{module}"].cluster is cluster
"""


@pytest.mark.parametrize("module", ["project", "management.commands.coterie_worker"])
def test_a_thread_imports_a_module_with_the_cluster_during_the_first_use_of_another(tmp_path: Path, module: str) -> None:
    run(tmp_path, DURING_FIRST_USE.format(setup=SETUP, module=f"coterie.django.{module}"))

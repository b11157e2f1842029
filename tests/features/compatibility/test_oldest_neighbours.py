"""The oldest versions of optional packages that the manual names. Each test downloads its version."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.packages import installed
from tests.support.processes.programs import output_of, printed_in

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

ROOT = Path(__file__).parents[3]
DJANGO_5 = "django==5.2.*"  # These versions of django-tasks need Django 5, and Django 4.2 doesn't run on Python 3.15.


BACKPORT = """
import django
from django.conf import settings

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}
backend = {"BACKEND": "coterie.django.TaskBackend", "OPTIONS": {"KEEP": "1h"}}
apps = ["django_tasks", "coterie.django"]
settings.configure(INSTALLED_APPS=apps, COTERIE=dict(SETTINGS), TASKS={"default": backend}, DATABASES={"default": database}, USE_TZ=True)
django.setup()
import django_tasks
from django.core.management import call_command
from django.db import transaction
from django_tasks import exceptions, signals, task
from coterie.django import cluster
from coterie.testing import eager, wait_for_tasks

version = tuple(map(int, django_tasks.__version__.split(".")[:2]))
finished = []
signals.task_finished.connect(lambda task_result, **_: finished.append(task_result.status.name), weak=False)

@task()
def divide(a, b):
    return [a / b]

def outcome(result):
    wait_for_tasks(cluster, 60)
    result.refresh()
    return result

call_command("check")
cluster.work()
good = divide.using(priority=5).enqueue(6, b=3)
assert not good.is_finished and outcome(good).return_value == [2.0] and good.finished_at >= good.started_at
bad = outcome(divide.enqueue(1, 0))
error = bad if version < (0, 8) else bad.errors[0]
assert error.exception_class is ZeroDivisionError and "in divide" in error.traceback
assert finished == [good.status.name, "FAILED"]
try:
    divide.get_result("unknown")
except (exceptions.ResultDoesNotExist if version < (0, 9) else exceptions.TaskResultDoesNotExist):
    pass

if version < (0, 10):
    @task(enqueue_on_commit=False)
    def hasty():
        return "sent"

    with transaction.atomic():
        sent, dropped = hasty.enqueue(), divide.enqueue(1, 1)
        transaction.set_rollback(True)
    assert outcome(sent).return_value == "sent" and len(finished) == 3

if version == (0, 11):
    @task(takes_context=True)
    def noting(context, fails):
        context.metadata["step"] = 2
        context.save_metadata()
        assert not fails

    assert [outcome(noting.enqueue(fails)).metadata for fails in (False, True)] == [{"step": 2}] * 2

with eager(cluster):
    assert divide.enqueue(8, 2).return_value == [4.0]
cluster.stop()
print("works with", django_tasks.__version__)
"""


@pytest.mark.parametrize("version", ["0.7.0", "0.8.1", "0.9.0", "0.10.0", "0.11.0"])
def test_each_version_of_django_tasks_works(tmp_path: Path, version: str) -> None:
    assert f"works with {version}" in output_of(tmp_path, BACKPORT, **installed(tmp_path, f"django-tasks=={version}", DJANGO_5))


def test_an_older_django_tasks_is_refused_at_the_start(tmp_path: Path) -> None:
    with pytest.raises(AssertionError):
        output_of(tmp_path, BACKPORT, **installed(tmp_path, "django-tasks==0.6.1", DJANGO_5))
    output = printed_in(tmp_path)
    assert "django.setup()" in output and "ImproperlyConfigured: coterie's TaskBackend works with django-tasks 0.7" in output


@pytest.mark.parametrize(
    ("requirements", "tests"),
    [
        ("sentry-sdk==2.11.0", "tests/features/monitoring/test_sentry.py tests/features/workers/test_children_of_programs.py -k sentry"),
        ("channels==4.2.1", "tests/features/broadcasts/test_channels.py"),
        ("freezegun==1.5.0 time-machine==2.14.1", "tests/features/testing/test_frozen_time.py"),
    ],
    ids=lambda words: words.split()[0].rpartition("/")[2],
)
def test_our_tests_of_an_integration_pass_with_its_oldest_version(tmp_path: Path, requirements: str, tests: str) -> None:
    environment = os.environ | installed(tmp_path, *requirements.split()) | {"PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 't'}", *tests.split()]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0 and "skipped" not in done.stdout, done.stdout[-10_000:]

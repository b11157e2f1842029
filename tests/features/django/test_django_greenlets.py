"""The `async` tasks of Django in a process that gevent or eventlet has patched."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.processes.greenlets import PATCH
from tests.support.processes.programs import output_of

ASYNC_TASKS = """
patch()
import asyncio, django
from django.conf import settings

settings.configure(
    DEBUG=True,
    LOGGING_CONFIG=None,
    INSTALLED_APPS=["coterie.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    TASKS={"default": {"BACKEND": "coterie.django.TaskBackend", "OPTIONS": {"CONCURRENCY": 3}}},
    COTERIE={"REQUEST_TIMEOUT": 60, "DATA_DIR": "data"},
)
django.setup()
from asgiref.sync import sync_to_async
from django.db import connection
from django.tasks import task
from coterie.django import cluster

all_wait = threading.Barrier(4, timeout=30)

def query(number):
    time.sleep(0.001)  # The event loop falls asleep meanwhile.
    with connection.cursor() as cursor:
        return cursor.execute("SELECT 2 * %s", [number]).fetchone()[0]

def pause():
    all_wait.wait()
    all_wait.wait()

@task
async def double(number):
    await asyncio.to_thread(pause)
    return await sync_to_async(query)(number)

cluster.work()
results = [double.enqueue(number) for number in (1, 2, 3)]
all_wait.wait()
in_view = query(21)
all_wait.wait()
for each in results:
    cluster.task_result(each.id).result(timeout=30)
print(in_view, [double.get_result(each.id).return_value for each in results])
"""


@pytest.mark.parametrize("library", ["gevent", pytest.param("eventlet", marks=pytest.mark.long)])
def test_async_tasks_make_queries_beside_each_other_and_a_view(tmp_path: Path, library: str) -> None:
    assert output_of(tmp_path, PATCH + ASYNC_TASKS, library).splitlines()[-1] == "42 [2, 4, 6]"

"""Tasks in a project that uses Django's ORM, and has not installed `coterie.django`."""

import subprocess
import sys
from pathlib import Path

import pytest

PROJECT = """
import asyncio, contextlib, django, pytest, threading
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.conf import settings
from django.db import transaction
from coterie import Cluster, UnknownTask

settings.configure(DEBUG=True, DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
cluster = Cluster.from_env()

@cluster.task
def charge(order: int) -> None: ...
"""

ROLLBACKS = """
with contextlib.suppress(LookupError), transaction.atomic():
    tasks = [async_to_sync(charge.aenqueue)(1), charge.enqueue(2)]
    assert [task.status() for task in tasks] == ["waiting"] * 2
    raise LookupError

async def view():
    async with ThreadSensitiveContext():
        block = transaction.atomic()
        await sync_to_async(block.__enter__)()
        tasks.append(await charge.aenqueue(3))
        await sync_to_async(block.__exit__)(LookupError, LookupError(), None)

asyncio.run(view())
for task in tasks:
    with pytest.raises(UnknownTask, match="rolled back"):
        task.status()
"""


# In each of these requests, the thread that has the connections can't say whether it is in a transaction.
BUSY_THREADS = """
background = asyncio.new_event_loop()
threading.Thread(target=background.run_forever, daemon=True).start()

def in_own_loop():
    return asyncio.run(charge.aenqueue(1))

def in_another_loop():
    return asyncio.run_coroutine_threadsafe(charge.aenqueue(2), background).result(20)

async def enqueue_after(answered):
    await answered.wait()
    return await charge.aenqueue(3)

async def leave_running(answered):
    return [asyncio.create_task(enqueue_after(answered))]

async def requests():
    answered, tasks = asyncio.Event(), []
    async with ThreadSensitiveContext():
        for view in map(sync_to_async, (in_another_loop, in_own_loop)):
            tasks += [await view(), await sync_to_async(async_to_sync(view))()]  # The second call has a synchronous middleware.
        [later] = await sync_to_async(async_to_sync(leave_running))(answered)
    answered.set()
    return [*tasks, await later]

with cluster:
    assert [task.result(30) for task in asyncio.run(requests())] == [None] * 5
"""


@pytest.mark.parametrize("program", [ROLLBACKS, BUSY_THREADS], ids=["a rollback drops tasks", "a busy thread stops no coroutine"])
def test_tasks_follow_the_transactions(tmp_path: Path, program: str) -> None:
    done = subprocess.run([sys.executable, "-c", PROJECT + program], cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr

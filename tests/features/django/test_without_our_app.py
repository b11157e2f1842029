"""Tasks in a project that uses Django's ORM, and has not installed `coterie.django`."""

import subprocess
import sys
from pathlib import Path

import pytest

PROJECT = """
import asyncio, contextlib, django, gc, pytest, threading, time
from unittest import mock
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.conf import settings
from django.db import transaction
from coterie import Cluster, InvalidRequest, UnknownTask
from coterie.actors.orm import databases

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

# The thread of each transaction waits for the coroutine, so nothing can run there.
BLOCKED_TRANSACTIONS = """
background = asyncio.new_event_loop()
threading.Thread(target=background.run_forever, daemon=True).start()

async def helper(task=charge):
    return await task.aenqueue(1)

@cluster.task(on_commit=True)
def refund(order: int) -> None: ...

ways = [
    lambda: asyncio.run(helper()),
    lambda: asyncio.run(helper(refund)),
    lambda: asyncio.run_coroutine_threadsafe(charge.aenqueue(3), background).result(60),
]

def view():
    with contextlib.suppress(LookupError), transaction.atomic():
        dropped = [way() for way in ways]
        raise LookupError
    for task in dropped:
        with pytest.raises(UnknownTask, match="rolled back"):
            task.status()
    with transaction.atomic():
        sent = [way() for way in ways]
    assert [task.result(30) for task in sent] == [None] * 3

def view_that_blocks_the_queries_of_its_coroutine():
    databases.LONGEST_WAIT = 0.01
    with transaction.atomic(), pytest.raises(InvalidRequest, match="async_to_sync"):
        asyncio.run_coroutine_threadsafe(helper(), background).result(60)

async def request(view):
    async with ThreadSensitiveContext():
        await sync_to_async(view)()

with cluster:
    view()
    asyncio.run(request(view))
    asyncio.run(request(view_that_blocks_the_queries_of_its_coroutine))
"""

# A parallel function keeps the thread of the queries.
PARALLEL_FUNCTIONS = """
async def beside(block, seconds):
    began, enqueued = threading.Event(), threading.Event()

    def slow():
        with contextlib.suppress(LookupError), block:
            began.set()
            assert enqueued.wait(seconds) or seconds < 60
            raise LookupError

    query = asyncio.ensure_future(sync_to_async(slow)())
    await asyncio.to_thread(began.wait)
    task = await charge.aenqueue(1)
    enqueued.set()
    await query
    return task

async def request():
    async with ThreadSensitiveContext():
        return [await beside(contextlib.nullcontext(), 60), await beside(transaction.atomic(), 0.1)]

with cluster:
    with contextlib.suppress(LookupError), transaction.atomic():
        dropped = async_to_sync(beside)(contextlib.nullcontext(), 1.5)
        raise LookupError
    with pytest.raises(UnknownTask, match="rolled back"):
        dropped.status()
    assert [task.result(30) for task in asyncio.run(request())] == [None] * 2
"""

# A server that preloads the project may freeze its objects, which hides the connection from the garbage collector.
FROZEN_CONNECTION = """
transaction.get_connection()
gc.freeze()

async def helper():
    return await charge.aenqueue(1)

with cluster:
    with contextlib.suppress(LookupError), transaction.atomic():
        dropped = async_to_sync(helper)()
        raise LookupError
    with pytest.raises(UnknownTask, match="rolled back"):
        dropped.status()
"""

# The thread of a request may run its view before the executor has noted that thread.
NEW_THREADS = """
background = asyncio.new_event_loop()
threading.Thread(target=background.run_forever, daemon=True).start()
databases.LONGEST_WAIT = 0.01
start = threading.Thread.start

def start_slowly(thread):
    start(thread)
    time.sleep(0.5)

def view():
    with transaction.atomic(), pytest.raises(InvalidRequest, match="async_to_sync"):
        asyncio.run_coroutine_threadsafe(databases.queries_are_in_transaction(asks_request=True), background).result(60)

async def request():
    async with ThreadSensitiveContext():
        with mock.patch.object(threading.Thread, "start", start_slowly):
            await sync_to_async(view)()

asyncio.run(request())
"""

PROGRAMS = {
    "a rollback drops tasks": ROLLBACKS,
    "a busy thread stops no coroutine": BUSY_THREADS,
    "a blocked transaction holds tasks": BLOCKED_TRANSACTIONS,
    "only the caller's transaction holds a task": PARALLEL_FUNCTIONS,
    "a frozen connection holds tasks": FROZEN_CONNECTION,
    "the transaction of a new thread counts": NEW_THREADS,
}


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_tasks_follow_the_transactions(tmp_path: Path, program: str) -> None:
    done = subprocess.run([sys.executable, "-c", PROJECT + program], cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr

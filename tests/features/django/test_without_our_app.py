"""Tasks in a project that uses Django's ORM, and has not installed `coterie.django`."""

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import asyncio, contextlib, django, pytest
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.conf import settings
from django.db import transaction
from coterie import Cluster, UnknownTask

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
cluster = Cluster.from_env()

@cluster.task
def charge(order: int) -> None: ...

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


def test_a_rollback_drops_the_tasks(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr

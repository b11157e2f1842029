"""When the queries of coroutines keep their connections to PostgreSQL, and when they give them up."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support.postgres import running_postgres
from tests.support.processes.commands import ROOT
from tests.support.processes.programs import PATIENCE, output_of

POOL = {"OPTIONS": {"pool": {"min_size": 2, "max_size": 2, "timeout": 10}}}

START = """
import asyncio, threading
import django
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.db import DatabaseError, connection, connections, models, transaction
from coterie import AsyncClusterActor, Cluster

local = {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}
settings.configure(DATABASES={"default": DATABASE, "other": dict(DATABASE), "local": local}, COTERIE=OPTIONS)
django.setup()
cluster = Cluster(SETTINGS)
task = cluster.task(retries=0, concurrency=8)

class Note(models.Model):
    class Meta:
        app_label = "shop"

def run(sql, alias="default"):
    with connections[alias].cursor() as cursor:
        cursor.execute(sql)
        return cursor.description and cursor.fetchone()[0]

arun = sync_to_async(run)
run("drop table if exists shop_note; create table shop_note (id serial primary key); insert into shop_note select generate_series(-5, -1)")
connection.close()

@cluster.task(retries=0, concurrency=8, on_commit=False)  # Its result is awaited inside transactions too.
async def session() -> int:
    return await arun("select pg_backend_pid()")

async def another_call():
    return await (await session.aenqueue()).aresult(20)
"""


@pytest.fixture(scope="module")
def port():
    with running_postgres() as server:
        yield server.port


def run(directory, port, program, database, **options):
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop", "HOST": "127.0.0.1", "PORT": port} | database
    return output_of(directory, f"DATABASE, OPTIONS = {database!r}, {options!r}" + START + program).splitlines()


LENDING = """
def lent():
    return [alias for alias in ("default", "other") if connections[alias].connection is not None]

async def show(label):
    await another_call()
    print(label, await sync_to_async(lent)())

def copy_out(cursor):
    with cursor.copy("copy shop_note to stdout") as copy:
        return len(list(copy))

@task
async def lend() -> None:
    await Note.objects.acount()
    await show("query")
    try:
        await arun("select nothing")
    except DatabaseError:
        await show("error")

    async for note in Note.objects.filter(pk__gt=-3).aiterator(chunk_size=1):
        await arun("select 1", "other")
        await show("iterator")
    await show("its end")

    cursor = await sync_to_async(lambda: connection.cursor())()
    await show("new cursor")
    print("copied", await sync_to_async(copy_out)(cursor))
    await sync_to_async(cursor.close)()
    await show("closed cursor")

    has_queried, may_end = threading.Event(), threading.Event()
    slow = asyncio.ensure_future(sync_to_async(lambda: (run("select 1"), has_queried.set(), may_end.wait(20)))())
    await asyncio.to_thread(has_queried.wait, 20)
    slow.cancel()
    await asyncio.wait([slow])
    may_end.set()
    await show("cancelled")

    print("nested", await sync_to_async(lambda: async_to_sync(arun)("select 1") and lent())())
    print("blocking wait", await sync_to_async(lambda: run("select 1") and session.enqueue().result(20) and lent())())

    await arun("begin; insert into shop_note default values")
    print("raw transaction", await sync_to_async(lent)())
    await arun("commit")

    atomic = transaction.atomic()
    await sync_to_async(atomic.__enter__)()
    await Note.objects.acreate()
    await arun("select 1", "other")
    await show("atomic")
    await sync_to_async(atomic.__exit__)(None, None, None)
    await show("commit")

with cluster:
    lend.enqueue().result(50)
    print("rows", Note.objects.count())
"""


def test_only_a_transaction_or_an_open_cursor_keeps_a_pooled_connection(tmp_path, port):
    assert run(tmp_path, port, LENDING, POOL, QUERY_THREADS=1) == [
        "query []",
        "error []",
        "iterator ['default']",
        "iterator ['default']",
        "its end []",
        "new cursor ['default']",
        "copied 5",
        "closed cursor []",
        "cancelled []",
        "nested ['default']",
        "blocking wait ['default']",
        "raw transaction ['default']",
        "atomic ['default']",
        "commit []",
        "rows 7",
    ]


MOVED = """
@task
async def wait() -> int:
    return await sync_to_async(lambda: session.enqueue().result(20))()

def use_whole_pool():
    with connection.pool.connection(), connection.pool.connection():
        return "free"

@task
async def scan() -> None:
    async for note in Note.objects.filter(pk__gt=-3).order_by("pk").aiterator(chunk_size=1):
        await (await wait.aenqueue()).aresult(20)  # it takes this call's thread
        print(note.pk)
    print(await asyncio.to_thread(use_whole_pool))

with cluster:
    scan.enqueue().result(50)
"""


def test_a_call_that_had_to_move_gives_back_the_connection_of_its_cursor(tmp_path, port):
    assert run(tmp_path, port, MOVED, POOL, QUERY_THREADS=1) == ["-2", "-1", "free"]


MANUAL = """
@task
async def write() -> None:
    await Note.objects.acreate()
    await another_call()
    await sync_to_async(transaction.commit)()
    print(await sync_to_async(lambda: connection.connection)(), await Note.objects.acount())
    await sync_to_async(transaction.commit)()

with cluster:
    write.enqueue().result(30)
"""


def test_without_autocommit_a_pooled_connection_stays_until_the_commit(tmp_path, port):
    start = 'DATABASE["AUTOCOMMIT"] = False'  # only now, so that the table is committed
    assert run(tmp_path, port, start + MANUAL, POOL, QUERY_THREADS=1) == ["None 6"]


AGES = """
@task
async def stay() -> None:
    first = await arun("select pg_backend_pid()")
    second = await another_call()
    print("replaced:", second != first, await arun("select pg_backend_pid()") != second)
    print("sessions under a cursor:", len({await another_call() async for _ in Note.objects.aiterator(chunk_size=1)}))
    for alias in ("default", "local"):
        cursor = await sync_to_async(lambda: connections[alias].cursor())()
        await another_call()
        await sync_to_async(cursor.execute)("select 7")
        await another_call()
        print(alias, await sync_to_async(cursor.fetchall)())
        await sync_to_async(cursor.close)()
    await sync_to_async(end_session, thread_sensitive=False)(await arun("select pg_backend_pid()"))
    print("after a break:", await another_call() > 0)

def end_session(pid):
    run(f"select pg_terminate_backend({pid}, 20000)")
    connection.close()

with cluster:
    stay.enqueue().result(50)
"""


@pytest.mark.parametrize(("age", "is_replaced"), [(0, True), (1e-6, True), (3600, False), (None, False)])
def test_the_maximum_age_applies_while_calls_overlap(tmp_path, port, age, is_replaced):
    assert run(tmp_path, port, AGES, {"CONN_MAX_AGE": age, "CONN_HEALTH_CHECKS": True}, QUERY_THREADS=1) == [
        f"replaced: {is_replaced} {is_replaced}",
        "sessions under a cursor: 1",
        "default [(7,)]",
        "local [(7,)]",
        "after a break: True",
    ]


ACTOR = """
all_waiting, may_end = asyncio.Barrier(13), asyncio.Event()

@cluster.actor(name="clerk", each="key", concurrency=16)
class Clerk(AsyncClusterActor[None]):
    async def book(self) -> int:
        await Note.objects.acreate()
        await all_waiting.wait()
        await may_end.wait()
        return await self.node.actor_named("clerk", Clerk, key="back").ask(Clerk.count)

    async def count(self) -> int:
        return len([note async for note in Note.objects.aiterator(chunk_size=4)])

    async def await_others(self) -> None:
        await all_waiting.wait()

    async def let_go(self) -> None:
        may_end.set()

with cluster:
    bookings = [cluster.actor_named("clerk", Clerk, key=key).submit(Clerk.book) for key in range(12)]
    back = cluster.actor_named("clerk", Clerk, key="back")
    back.ask(Clerk.await_others)
    print("a view counts", Note.objects.count())
    connection.close()
    back.ask(Clerk.let_go)
    print("the callees count", {each.get() for each in bookings})
"""


@pytest.mark.parametrize("database", [POOL, {}], ids=["pool", "no pool"])
def test_waiting_actors_leave_connections_to_views_and_callees(tmp_path, port, database):
    assert run(tmp_path, port, ACTOR, database) == ["a view counts 17", "the callees count {17}"]


@pytest.mark.parametrize("pool", ["1", ""], ids=["pool", "no pool"])
def test_the_example_subscriptions_passes(port, pool):
    variables = {"PGDATABASE": "postgres", "PGHOST": "127.0.0.1", "PGPORT": str(port), "PGUSER": "shop", "DATABASE_POOL": pool}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "examples/subscriptions"]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "4 passed in" in done.stdout  # a database that stays in use would add a warning


RAW_TRANSACTION = """
@task
async def write() -> None:
    await Note.objects.acreate(pk=1)

@task
async def give_up() -> None:
    await arun("begin; insert into shop_note values (2)")
    await (await write.aenqueue()).aresult(20)
    await arun("rollback")
    await arun("begin; insert into shop_note values (3)")

@task
async def stay() -> None:
    await Note.objects.acount()
    await (await give_up.aenqueue()).aresult(20)
    await Note.objects.acreate(pk=4)

with cluster:
    stay.enqueue().result(50)
    print(sorted(Note.objects.filter(pk__gt=0).values_list("pk", flat=True)))
"""


@pytest.mark.parametrize("database", [POOL, {}], ids=["pool", "no pool"])
def test_a_raw_transaction_takes_no_writes_of_other_calls(tmp_path, port, database):
    assert run(tmp_path, port, RAW_TRANSACTION, database, QUERY_THREADS=1)[-1] == "[1, 4]"  # the rollback is logged first


END_SESSION = """
async def end_session():
    pid = await arun("select pg_backend_pid()")
    await asyncio.to_thread(lambda: (run(f"select pg_terminate_backend({pid}, 20000)", "other"), connections["other"].close()))
"""

USED_CURSOR = """
@task
async def read() -> None:
    cursor = await sync_to_async(lambda: connection.cursor())()
    await sync_to_async(cursor.execute)("set search_path to tenant")
    await end_session()
    await another_call()
    try:
        await sync_to_async(cursor.execute)("show search_path")
        print(await sync_to_async(cursor.fetchall)())
    except DatabaseError:
        print("it fails")

with cluster:
    read.enqueue().result(50)
"""


@pytest.mark.parametrize("database", [POOL, {}], ids=["pool", "no pool"])
def test_a_used_cursor_never_continues_in_another_session(tmp_path, port, database):
    assert run(tmp_path, port, END_SESSION + USED_CURSOR, database, QUERY_THREADS=1)[-1] == "it fails"


BROKEN = """
@task
async def stay() -> None:
    await end_session()
    print(await another_call() > 0)

with cluster:
    stay.enqueue().result(50)
"""


def test_an_overlapping_call_gets_no_broken_connection_without_health_checks(tmp_path, port):
    assert run(tmp_path, port, END_SESSION + BROKEN, {"CONN_MAX_AGE": None}, QUERY_THREADS=1) == ["True"]


NEW_CURSOR = """
@task
async def call() -> None:
    cursor = await sync_to_async(lambda: connection.cursor())()
    await another_call()
    await sync_to_async(lambda: cursor.callproc("abs", [-1]))()
    print(await sync_to_async(cursor.fetchall)(), isinstance(cursor.cursor, cursor.connection.cursor_factory))

with cluster:
    call.enqueue().result(50)
"""


@pytest.mark.parametrize("database", [POOL, {}], ids=["pool", "no pool"])
def test_a_new_cursor_keeps_its_connection(tmp_path, port, database):
    assert run(tmp_path, port, NEW_CURSOR, database, QUERY_THREADS=1) == ["[(1,)] True"]


ENDED_ITERATOR = """
from django.db import InterfaceError

async def go_on(notes):
    try:
        print([note.pk async for note in notes])
    except InterfaceError as error:
        print(error)

async def begin_reading():
    notes = Note.objects.aiterator(chunk_size=1)
    await anext(notes)
    return notes

may_go_on, has_ended, background = threading.Event(), threading.Event(), []

async def read_later(notes):
    await asyncio.to_thread(may_go_on.wait, 20)
    await go_on(notes)
    has_ended.set()

@task
async def leave_a_reader() -> None:
    background.append(asyncio.ensure_future(read_later(await begin_reading())))

@task
async def leave_a_transaction() -> None:
    await arun("begin")

@task
async def read() -> None:
    notes = await begin_reading()
    await (await leave_a_transaction.aenqueue()).aresult(20)
    await another_call()
    await go_on(notes)

with cluster:
    leave_a_reader.enqueue().result(50)
    session.enqueue().result(50)
    may_go_on.set()
    has_ended.wait(20)
    read.enqueue().result(50)
"""


def test_an_iterator_never_reads_from_a_connection_that_is_back_in_the_pool(tmp_path, port):
    lines = run(tmp_path, port, ENDED_ITERATOR, POOL, QUERY_THREADS=1)
    assert [line for line in lines if "rolled back" not in line] == ["the cursor is closed"] * 2


LEFT_OPEN = """
@task
async def leave() -> None:
    await arun("begin")
    await Note.objects.acreate(pk=1)

@task
async def write() -> list[int]:
    await Note.objects.acreate(pk=2)
    await sync_to_async(lambda: connection.rollback())()
    return [note.pk async for note in Note.objects.filter(pk__gt=0)]

with cluster:
    leave.enqueue().result(50)
    print(write.enqueue().result(50))
"""


@pytest.mark.parametrize("in_memory", [False, True], ids=["PostgreSQL", "SQLite in memory"])
def test_a_raw_transaction_that_is_left_open_is_rolled_back_with_an_error(tmp_path, port, in_memory):
    program = LEFT_OPEN
    if in_memory:  # Django never closes such a connection
        program = (
            """
connections.settings["default"].update(ENGINE=local["ENGINE"], NAME="file:shop?mode=memory&cache=shared")
del connections["default"]
run("create table shop_note (id integer primary key)")
"""
            + program
        )
    *logged, stored = run(tmp_path, port, program, {"CONN_MAX_AGE": None}, QUERY_THREADS=1)
    assert stored == "[2]"
    assert "left a transaction open on the database 'default'" in "".join(logged)


MEASURED = """
import gc, weakref
from django.db.backends.signals import connection_created

classes = weakref.WeakSet()

def measure(connection, **_):
    connection.connection.cursor_factory = type("Measured", (connection.connection.cursor_factory,), {})
    classes.add(connection.connection.cursor_factory)

connection_created.connect(measure)
with cluster:
    sessions = {session.enqueue().result(50) for _ in range(12)}
gc.collect()
print(len(sessions), len(classes))
"""


def test_a_cursor_class_ends_with_its_connection(tmp_path, port):
    sessions, classes = map(int, run(tmp_path, port, MEASURED, {}, QUERY_THREADS=1)[0].split())
    assert classes <= 1 < sessions

"""The threads and connections of the queries of coroutines."""

from __future__ import annotations

import pytest

from tests.support.processes.programs import output_of

PROGRAM = """
import asyncio, threading
import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection, transaction
from coterie import AsyncClusterActor, Cluster

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}, COTERIE={"QUERY_THREADS": 3})
django.setup()
cluster, three, all_begun = Cluster(SETTINGS), threading.Barrier(3), asyncio.Barrier(20)
threads = set()

@sync_to_async
def select():
    threads.add(threading.current_thread())
    cursor = connection.cursor()
    cursor.execute("select 1")
    return cursor

@cluster.task
async def meet() -> int:
    return await sync_to_async(three.wait)(30)

@cluster.actor(name="reader", each="key")
class Reader(AsyncClusterActor[None]):
    async def meet(self) -> int:
        return await sync_to_async(three.wait)(30)

    async def crowd(self) -> None:
        await select()
        await all_begun.wait()

    async def chain(self, left: int) -> int:
        cursor = await select()
        below = left and await self.node.actor_named("reader", Reader, key=left - 1).ask(Reader.chain, left - 1)
        return below + (await sync_to_async(lambda: cursor.fetchone())())[0]

    async def in_block(self) -> bool:
        return await sync_to_async(lambda: connection.in_atomic_block)()

    async def leave_task(self) -> None:
        async def later():
            await self._go.wait()
            return await sync_to_async(int)(7)
        self._go, self._task = asyncio.Event(), asyncio.create_task(later())

    async def join_task(self) -> int:
        self._go.set()
        return await self._task

@cluster.task(concurrency=8)
async def block(left: int) -> int:
    return await sync_to_async(lambda: left and 1 + block.enqueue(left - 1).result(30))()

@cluster.task(concurrency=8, on_commit=False)
async def transact(left: int) -> bool:
    atomic = transaction.atomic()
    await sync_to_async(atomic.__enter__)()
    seen = await ((await transact.aenqueue(left - 1)).aresult(30) if left else keys[0].submit(Reader.in_block))
    await sync_to_async(atomic.__exit__)(None, None, None)
    return seen

with cluster:
    keys = [cluster.actor_named("reader", Reader, key=number) for number in range(20)]
    task, first, second = meet.enqueue(), keys[0].submit(Reader.meet), keys[1].submit(Reader.meet)
    print("side by side:", sorted([task.result(40), first.get(), second.get()]))
    [each.get() for each in [key.submit(Reader.crowd) for key in keys]]
    print("cursors that outlast their callees:", keys[9].ask(Reader.chain, 9))
    print("threads:", len(threads))
    print("blocked callers:", block.enqueue(4).result(40))
    print("in another call's transaction:", transact.enqueue(3).result(40))
    keys[0].ask(Reader.leave_task)
    print("after its call:", keys[0].ask(Reader.join_task))
"""


def test_queries_share_a_few_threads_and_never_wait_for_their_callers(tmp_path):
    assert output_of(tmp_path, PROGRAM).splitlines() == [
        "side by side: [0, 1, 2]",
        "cursors that outlast their callees: 10",
        "threads: 3",
        "blocked callers: 4",
        "in another call's transaction: False",
        "after its call: 7",
    ]


START = """
import asyncio, threading
import django
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.db import connection, models
from coterie import Cluster

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": NAME}}, COTERIE=OPTIONS)
django.setup()
cluster = Cluster(SETTINGS)
task = cluster.task(retries=0, concurrency=8)

class Note(models.Model):
    class Meta:
        app_label = "shop"

with connection.schema_editor() as editor:
    editor.create_model(Note)
Note.objects.bulk_create(Note(pk=number) for number in range(5))
"""


def run(directory, program, database="shop.db", **options):
    return output_of(directory, f"NAME, OPTIONS = {database!r}, {options!r}" + START + program)


WRITERS = """
all_begun = asyncio.Barrier(8)

@task
async def copy(offset: int) -> None:
    async for note in Note.objects.filter(pk__lt=5).aiterator(chunk_size=1):
        await all_begun.wait()
        await Note.objects.aupdate_or_create(pk=offset + note.pk)

with cluster:
    [each.result(20) for each in [copy.enqueue(10 * number) for number in range(1, 9)]]
    print(Note.objects.count())
"""

WAITERS = """
@task
async def thread() -> int:
    return await sync_to_async(threading.get_native_id)()

@task
async def wait(sql: str) -> bool:
    def query_and_wait():
        connection.cursor().execute(sql)
        unused = connection.cursor()
        thread.enqueue().result(30)  # it can't run before this thread is reserved
        is_connected = connection.connection is not None
        unused.execute("select 1")
        return is_connected
    return await sync_to_async(query_and_wait)()

@task
async def scan() -> int:
    cursor = await sync_to_async(lambda: connection.cursor())()
    await sync_to_async(cursor.execute)("select id from shop_note")
    await (await wait.aenqueue("select 1")).aresult(30)
    return await sync_to_async(lambda: len(cursor.fetchall()))()

with cluster:
    first = thread.enqueue().result(30)
    print("connected:", [wait.enqueue(sql).result(30) for sql in ("select 1", "create temp table mine (id)")])
    print("same thread:", thread.enqueue().result(30) == first)
    print("rows:", scan.enqueue().result(30))
"""


@pytest.mark.ci
@pytest.mark.parametrize("name", ["shop.db", "file:shop?mode=memory&cache=shared"])
def test_coroutines_do_not_lock_each_other_out_of_sqlite(tmp_path, name):
    assert run(tmp_path, WRITERS, name).split() == ["45"]


@pytest.mark.ci
def test_overlapping_coroutines_take_turns_to_write_to_sqlite(tmp_path):
    assert run(tmp_path, WRITERS, QUERY_THREADS=8).split() == ["45"]


@pytest.mark.ci
def test_a_waiting_thread_keeps_its_connection_and_the_cursors_of_others(tmp_path):
    output = run(tmp_path, WAITERS, QUERY_THREADS=1)
    assert output.splitlines() == ["connected: [True, True]", "same thread: True", "rows: 5"]


CROWD = """
import logging
from coterie.actors.orm import query_threads
from coterie.actors.runtime import LightFuture

query_threads.MAX_RESERVED = 2
warned = LightFuture()
waiting = []
handler = logging.Handler()
handler.emit = lambda record: "QUERY_THREADS" in record.getMessage() and warned.set(len(waiting))
logging.getLogger("coterie").addHandler(handler)

@task
async def wait() -> int:
    return await sync_to_async(lambda: waiting.append(1) or warned.get(timeout=30))()

with cluster:
    print({each.result(30) for each in [wait.enqueue() for _ in range(8)]})
"""


@pytest.mark.ci
def test_waiting_functions_get_a_bounded_number_of_threads(tmp_path):
    assert run(tmp_path, CROWD, QUERY_THREADS=1).split() == ["{3}"]


JAM = """
from coterie.actors.orm import query_threads, query_watch

query_threads.MAX_RESERVED = 1
query_threads.LONGEST_JAM = query_watch.LONGEST_TURN = 0.1
query_threads.warn_once = lambda text: None  # it warns only if a callee arrives late
both = threading.Barrier(2)

@task
async def chain(depth: int) -> int:
    return await sync_to_async(lambda: depth and 1 + chain.enqueue(depth - 1).result(20))()

@task
async def write_and_meet() -> int:
    return await sync_to_async(lambda: Note.objects.create() and both.wait(20))()

with cluster:
    print(sum(each.result(30) for each in [write_and_meet.enqueue() for _ in range(2)]), chain.enqueue(5).result(30))
"""


@pytest.mark.ci
def test_neither_the_turn_to_write_nor_that_bound_makes_a_deadlock(tmp_path):
    warning, results = run(tmp_path, JAM, QUERY_THREADS=2).splitlines()
    assert "holds up other writes" in warning and results == "1 5"


NESTED = """
from coterie import AsyncClusterActor

@task
async def chain(depth: int) -> int:
    async def below():
        return await (await chain.aenqueue(depth - 1)).aresult(20)
    return await sync_to_async(lambda: Note.objects.create() and depth and 1 + async_to_sync(below)())()

@cluster.actor(name="link", each="key")
class Link(AsyncClusterActor[None]):
    async def chain(self, depth: int) -> int:
        async def below():
            return await self.node.actor_named("link", Link, key=depth - 1).ask(Link.chain, depth - 1)
        return await sync_to_async(lambda: Note.objects.create() and depth and 1 + async_to_sync(below)())()

with cluster:
    print(chain.enqueue(3).result(30), cluster.actor_named("link", Link, key=2).ask(Link.chain, 2), Note.objects.count())
"""


@pytest.mark.ci
def test_a_wait_inside_async_to_sync_does_not_block_its_callee(tmp_path):
    assert run(tmp_path, NESTED, QUERY_THREADS=1).split() == ["3", "2", "12"]


CALLERS = """
from coterie import AsyncClusterActor
from coterie.actors.orm import query_threads

query_threads.MAX_RESERVED = 1
query_threads.LONGEST_JAM = 3600
all_begun = asyncio.Barrier(6)

@cluster.actor(name="desk", each="key")
class Desk(AsyncClusterActor[None]):
    async def count(self) -> int:
        return await Note.objects.acount()

    async def inquire(self) -> int:
        async def below():
            return await self.node.actor_named("desk", Desk, key="back").ask(Desk.count)
        await all_begun.wait()
        return await sync_to_async(lambda: async_to_sync(below)())()

@task
async def inquire() -> int:
    await all_begun.wait()
    return await sync_to_async(cluster.actor_named("desk", Desk, key="back").ask)(Desk.count)

with cluster:
    print(sum(each.result(20) for each in [inquire.enqueue() for _ in range(6)]))
    print(sum(each.get() for each in [cluster.actor_named("desk", Desk, key=key).submit(Desk.inquire) for key in range(6)]))
"""


@pytest.mark.ci
def test_a_callee_passes_the_callers_that_wait_for_a_thread(tmp_path):
    warning, *sums = run(tmp_path, CALLERS, QUERY_THREADS=1).splitlines()
    assert "QUERY_THREADS" in warning and sums == ["30", "30"]


FUNCTIONS = """
from coterie.actors.orm import query_threads
from coterie.actors.runtime import LightFuture

query_threads.MAX_RESERVED = 1
query_threads.LONGEST_JAM = 3600
counted, waiting = LightFuture(), threading.Semaphore(0)

async def wait(order: int) -> None:
    await sync_to_async(lambda: waiting.release() or counted.get(timeout=30))()

@cluster.on("counts", each="node", name="count")
async def count(order: int) -> None:
    counted.set(await Note.objects.acount())

with cluster:
    for topic in ("sales", "refunds"):
        cluster.on(topic, each="node", name=topic)(wait)
        cluster.publish(topic, 1)
        assert waiting.acquire(timeout=20)
    cluster.publish("counts", 1)
    total = counted.get(timeout=20)
print(total)  # after the stop, since another thread's warning could otherwise land inside this line
"""


@pytest.mark.ci
def test_a_topic_function_passes_other_functions_that_wait_for_a_thread(tmp_path):
    lines = run(tmp_path, FUNCTIONS, QUERY_THREADS=1).splitlines()
    assert [line for line in lines if "QUERY_THREADS" not in line] == ["5"]


NEIGHBOURS = """
from channels.db import database_sync_to_async

@task
async def count() -> int:
    return await database_sync_to_async(Note.objects.count)()

@task
async def wait() -> int:
    return await sync_to_async(lambda: count.enqueue().result(20))()

@task
async def scan() -> int:
    cursor = await sync_to_async(lambda: connection.cursor().execute("select id from shop_note"))()
    await (await count.aenqueue()).aresult(20)
    return len(await sync_to_async(cursor.fetchall)())

@task
async def poll() -> int:
    threads = set()
    for _ in range(6):
        threads.add(await sync_to_async(threading.current_thread)())
        await (await wait.aenqueue()).aresult(20)
    return len(threads)

@task
async def keep_first_thread() -> int:
    return await sync_to_async(lambda: poll.enqueue().result(20))()
"""


@pytest.mark.ci
def test_channels_does_not_close_the_connection_of_another_call(tmp_path):
    program = NEIGHBOURS + "with cluster: print(scan.enqueue().result(30))"
    assert run(tmp_path, program, QUERY_THREADS=1).split() == ["5"]


@pytest.mark.ci
def test_the_threads_that_a_long_call_had_to_leave_are_used_again(tmp_path):
    program = NEIGHBOURS + "with cluster: print(keep_first_thread.enqueue().result(30))"
    assert int(run(tmp_path, program, QUERY_THREADS=1)) <= 3


TURNS = """
import types
from django.db import transaction
from coterie.actors.orm import query_watch

now = 0
has_written = threading.Event()
has_tried = threading.Event()  # the second writer waits for its turn, or has ended

class WatchedCondition(threading.Condition):
    def wait(self, timeout):
        has_tried.set()
        return super().wait(timeout)

query_watch.time = types.SimpleNamespace(monotonic=lambda: now)
query_watch._TURNS._free = WatchedCondition()

call_waits = threading.Event()
before_wait = query_watch.QueryWatch.before_wait
query_watch.QueryWatch.before_wait = lambda watch: before_wait(watch) or call_waits.set()

async def write_second():
    try:
        await Note.objects.aupdate_or_create(pk=100)
    finally:
        has_tried.set()
"""

LONG_IMPORT = """
@transaction.atomic
def write_many():
    global now
    for now in range(10):
        Note.objects.create()
    has_written.set()
    assert has_tried.wait(20)

@task
async def load() -> None:
    await sync_to_async(write_many)()

@task
async def write_one() -> None:
    await write_second()

with cluster:
    loaded = load.enqueue()
    has_written.wait(20)
    write_one.enqueue().result(30)
    loaded.result(30)
    print(Note.objects.count())
"""


@pytest.mark.ci
def test_a_long_transaction_keeps_its_turn_while_it_writes(tmp_path):
    assert run(tmp_path, TURNS + LONG_IMPORT, QUERY_THREADS=8).split() == ["16"]


SIBLING = """
@transaction.atomic
def write_slowly():
    Note.objects.create()
    has_written.set()
    assert has_tried.wait(20)

@task
async def write_one() -> None:
    assert await asyncio.to_thread(call_waits.wait, 20)
    await write_second()

@task
async def run() -> None:
    writing = asyncio.ensure_future(sync_to_async(write_slowly)())
    await asyncio.to_thread(has_written.wait, 20)
    await (await write_one.aenqueue()).aresult(20)
    await writing

with cluster:
    run.enqueue().result(30)
    print(Note.objects.count())
"""


@pytest.mark.ci
def test_a_transaction_keeps_its_turn_while_another_coroutine_of_its_call_waits(tmp_path):
    assert run(tmp_path, TURNS + SIBLING, QUERY_THREADS=8).split() == ["7"]


READ_WAIT_WRITE = """
@cluster.task(retries=0, concurrency=8, on_commit=False)
async def price() -> None:
    assert await asyncio.to_thread(call_waits.wait, 20)
    await write_one.aenqueue()
    assert await asyncio.to_thread(has_tried.wait, 20)

@transaction.atomic
def order():
    Note.objects.count()
    price.enqueue().result(30)
    Note.objects.create()

@task
async def write_one() -> None:
    await write_second()
    has_written.set()

@task
async def run() -> None:
    await sync_to_async(order)()

connection.cursor().execute("pragma journal_mode=wal")
with cluster:
    run.enqueue().result(30)
    assert has_written.wait(20)
    print(Note.objects.count())
"""

MANUAL = """
def begin():
    transaction.set_autocommit(False)
    Note.objects.create()

def note_the_turn(execute, *statement):
    has_tried.set()
    return execute(*statement)

def write():
    with connection.execute_wrapper(note_the_turn):
        Note.objects.create()

@task
async def write_one() -> None:
    await sync_to_async(write)()

@task
async def run() -> None:
    await sync_to_async(begin)()
    other = await write_one.aenqueue()
    assert await asyncio.to_thread(has_tried.wait, 20)
    await sync_to_async(lambda: Note.objects.create() and transaction.commit())()
    await other.aresult(20)

with cluster:
    run.enqueue().result(30)
    print(Note.objects.count())
"""


@pytest.mark.ci
def test_a_transaction_keeps_its_turn_while_it_waits_for_coterie(tmp_path):
    assert run(tmp_path, TURNS + READ_WAIT_WRITE, QUERY_THREADS=8).split() == ["7"]


@pytest.mark.ci
def test_a_manual_transaction_does_not_wait_for_the_turn_of_a_writer_that_it_blocks(tmp_path):
    assert run(tmp_path, TURNS + MANUAL, QUERY_THREADS=8).split() == ["8"]


OLD_CURSOR = """
from django.db import DatabaseError, transaction

has_begun, has_tried = asyncio.Event(), asyncio.Event()

@task
async def roll_back() -> None:
    await sync_to_async(transaction.set_autocommit)(False)
    has_begun.set()
    await has_tried.wait()
    await sync_to_async(transaction.rollback)()

@task
async def insert() -> str:
    cursor = await sync_to_async(lambda: connection.cursor())()
    await roll_back.aenqueue()
    await has_begun.wait()
    try:
        await sync_to_async(cursor.execute)("insert into shop_note values (100)")
    except DatabaseError:
        return "refused"
    finally:
        has_tried.set()
    return "lost"

with cluster:
    print(insert.enqueue().result(30))
"""


@pytest.mark.ci
def test_a_cursor_cannot_write_into_the_manual_transaction_of_another_call(tmp_path):
    assert run(tmp_path, OLD_CURSOR, QUERY_THREADS=1).split() == ["refused"]


DEFAULTS = """
import asyncio, sys, threading
import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db.backends.sqlite3 import base
from coterie import Cluster

sys.modules["own_backend.base"] = base
engines = dict(zip(["default", "other"], sys.argv[1:]))
settings.configure(DATABASES={alias: {"ENGINE": engine, "NAME": "shop.db"} if engine else {} for alias, engine in engines.items()})
django.setup()
cluster, all_begun = Cluster(SETTINGS), asyncio.Barrier(10)

@cluster.task(concurrency=10)
async def thread() -> int:
    found = await sync_to_async(threading.get_native_id)()
    await all_begun.wait()
    return found

with cluster:
    print(len({each.result(30) for each in [thread.enqueue() for _ in range(10)]}))
"""
SQLITE = "django.db.backends.sqlite3"


@pytest.mark.parametrize(
    ("engines", "threads"), [((SQLITE, "own_backend"), "1"), (("", SQLITE), "1"), ((SQLITE, "django.db.backends.mysql"), "8")]
)
def test_functions_overlap_by_default_unless_all_databases_are_sqlite(tmp_path, engines, threads):
    assert output_of(tmp_path, DEFAULTS, *engines).split() == [threads]


ASGIREF = """
import queue
from asgiref.sync import ThreadSensitiveContext
from coterie import AsyncClusterActor

seen = queue.Queue()

@sync_to_async
def look():
    was_closed = connection.connection is None
    Note.objects.count()
    return threading.get_native_id(), was_closed, connection.features.can_use_chunked_reads

async def report(number: int = 0) -> None:
    seen.put(await look())

@cluster.actor(name="clerk", each="key")
class Clerk(AsyncClusterActor[None]):
    async def report(self) -> None:
        await report()

@task
async def apart() -> int:
    async with ThreadSensitiveContext():
        return await sync_to_async(threading.get_native_id)()

reporter = task(report)
cluster.on("numbers", each="node", name="listener")(report)
of_service = asyncio.run(look())
with cluster:
    reporter.enqueue().result(30)
    cluster.actor_named("clerk", Clerk, key=1).ask(Clerk.report)
    cluster.publish("numbers", 1)
    print([seen.get(timeout=30) == of_service for _ in range(3)])

    @cluster.job()
    async def job() -> None:
        await report()
        await asyncio.Event().wait()

    print(seen.get(timeout=30) == of_service, of_service[1:], apart.enqueue().result(30) != of_service[0])
"""


def test_without_query_threads_all_calls_use_the_thread_of_asgiref(tmp_path):
    assert run(tmp_path, ASGIREF, QUERY_THREADS=0).splitlines() == ["[True, True, True]", "True (True, True) True"]


QUEUE = """
import logging
from coterie.actors.orm import query_threads

query_threads.LONG_DELAY = 0
logged, handler = [], logging.Handler()
handler.emit = lambda record: logged.append(record.getMessage())
logging.getLogger("coterie").addHandler(handler)
both_begun, both_queued, queued = asyncio.Barrier(2), asyncio.Barrier(2), threading.Event()

@task
async def send() -> None:
    await both_begun.wait()
    sending = asyncio.create_task(sync_to_async(queued.wait)(60))
    await asyncio.sleep(0)  # that task submits its function
    await both_queued.wait()
    queued.set()
    await sending

with cluster:
    [each.result(60) for each in [send.enqueue(), send.enqueue()]]
print(sum("QUERY_THREADS" in line for line in logged))
"""


@pytest.mark.ci
@pytest.mark.parametrize(("options", "warnings"), [({}, "1"), ({"QUERY_THREADS": 1}, "0")])
def test_calls_that_queue_for_the_default_thread_of_sqlite_cause_a_warning(tmp_path, options, warnings):
    assert run(tmp_path, QUEUE, **options).split()[-1] == warnings

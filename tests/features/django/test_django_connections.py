"""Handlers, functions and jobs whose Django database connections break."""

from __future__ import annotations

import pytest

from tests.support.postgres import postgres
from tests.support.processes.programs import output_of

__all__ = ["postgres"]

SERVICE = """
import json, logging, queue, sys
import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection
from coterie import Cluster

logging.disable(logging.ERROR)
settings.configure(DATABASES={"default": json.loads(sys.argv[1])})
django.setup()
results, wrappers = queue.Queue(), []

def query(text):
    with connection.cursor() as cursor:
        wrappers.append(cursor.db)
        cursor.execute(text)
        return cursor.fetchone()[0]

class Handler:
    def handle_write(self, op, request):
        return b"%d" % query(f"select {op}")

cluster = Cluster(SETTINGS, handler=Handler(), repl_retry="10ms")

@cluster.on("plain", each="node", name="plain on plain")
def plain(number: int):
    results.put(query(f"select {number}"))

@cluster.on("async", each="node", name="coroutine on async")
async def coroutine(number: int):
    results.put(await sync_to_async(query)(f"select {number}"))

def use(number):
    cluster.publish("plain", number, acks="all")
    cluster.publish("async", number, acks="all")
    print(results.get(timeout=30), results.get(timeout=30), cluster.write(str(number)).decode())

with cluster:
    use(1)
    BREAK
    use(2)
    print(len(cluster.dead_letters().letters), "dead letters")
    of_runs = queue.Queue()

    @cluster.job()
    def run():
        query("select 1")
        of_runs.put(wrappers[-1])

    first, _ = of_runs.get(timeout=30), of_runs.get(timeout=30)
    print("a run left its connection open:", first.connection is not None)
"""
EXPECTED = "1 1 1\n2 2 2\n0 dead letters\na run left its connection open: False\n"


def test_a_connection_that_broke_between_two_calls_is_replaced(tmp_path):
    database = '{"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}'
    close = "[raw.close() for wrapper in wrappers if (raw := wrapper.connection)]"
    assert output_of(tmp_path, SERVICE.replace("BREAK", close), database) == EXPECTED


@pytest.mark.long
def test_persistent_connections_survive_a_restart_of_postgresql(tmp_path, postgres):
    port, restart = postgres
    database = (
        '{"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop", "HOST": "127.0.0.1", '
        f'"PORT": {port}, "CONN_MAX_AGE": null, "CONN_HEALTH_CHECKS": true}}'
    )
    assert output_of(tmp_path, SERVICE.replace("BREAK", restart), database) == EXPECTED


CUSTOMERS = """
import queue, threading
import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache import cache
from django.core.cache.backends.locmem import LocMemCache
from django.db import connection, transaction
from django.urls import get_script_prefix, get_urlconf, set_urlconf
from django.utils import timezone, translation
from coterie import Cluster

class Cache(LocMemCache):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        created.append(threading.current_thread())

    def close(self):
        opened.clear()

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db", "CONN_MAX_AGE": None}
settings.configure(DEBUG=True, TIME_ZONE="UTC", FORCE_SCRIPT_NAME="/shop", DATABASES={"default": database}, CACHES={"default": {"BACKEND": "__main__.Cache"}})
django.setup()
cluster, seen, opened = Cluster(SETTINGS), queue.Queue(), []
created = []

def query(text="select 1"):
    earlier = len(connection.queries)
    with connection.cursor() as cursor:
        return earlier, cursor.execute(text).fetchall()

def serve_customer(queries):
    seen.put((translation.get_language(), timezone.get_current_timezone_name(), get_urlconf(), get_script_prefix(), queries, len(opened)))
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    set_urlconf("other")
    opened.append(cache.get("key"))

def plain(record=None):
    serve_customer(query()[0])

async def coroutine(record=None):
    serve_customer((await sync_to_async(query)())[0])

def check(kind):
    print(kind, {seen.get(timeout=30) for _ in range(3)})

@cluster.task(concurrency=1)
def insert(number: int, forgetful: bool) -> None:
    if forgetful:
        transaction.atomic().__enter__()
    query(f"insert into orders values ({number})")

with cluster:
    query("create table orders (number)")
    for number in range(3):
        insert.enqueue(number, number == 1).result(30)
    print("orders", query("select * from orders")[1])
    for function in (plain, coroutine):
        task = cluster.task(concurrency=1)(function)
        [task.enqueue().result(30) for _ in range(3)]
        check("task")
        cluster.on(function.__name__, each="node", name=function.__name__)(function)
        cluster.publish_many(function.__name__, [b"1", b"2", b"3"], acks="all")
        check("topic")
    cluster.job()(lambda: plain())
    check("job")
    assert len(created) == len(set(created)), "each thread keeps its cache backend, with its connections"
"""


def test_each_call_starts_as_clean_as_a_request(tmp_path):
    *lines, orders = sorted(output_of(tmp_path, CUSTOMERS).splitlines(), key=lambda line: line.startswith("orders"))
    clean = "{('en-us', 'UTC', None, '/shop/', 0, 0)}"
    assert orders == "orders [(0,), (2,)]"
    assert [line for line in lines if "rolled back" not in line] == [
        f"{kind} {clean}" for kind in ("task", "topic", "task", "topic", "job")
    ]
    assert sum("left an atomic block open" in line for line in lines) == 1

"""Handlers, functions and jobs whose Django database connections break."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.ports import free_port
from tests.servers.support import output_of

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

@cluster.on("plain")
def plain(number: int):
    results.put(query(f"select {number}"))

@cluster.on("async")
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


@pytest.fixture
def postgres():
    """Run PostgreSQL. Yields its port, and the code that restarts it."""
    programs = sorted(Path("/usr/lib/postgresql").glob("*/bin"))
    if not programs:
        pytest.skip("needs the Debian package postgresql")
    user, port = "nobody" if os.getuid() == 0 else None, free_port()  # PostgreSQL refuses to run as root
    with tempfile.TemporaryDirectory() as home:
        if user:
            shutil.chown(home, user)
        how = {"check": True, "cwd": home, "user": user, "stdout": subprocess.DEVNULL}
        control = [str(programs[-1] / "pg_ctl"), "-D", "pg", "-l", "log", "-w", "-o", f"-F -h 127.0.0.1 -p {port} -k {home}"]
        subprocess.run([programs[-1] / "initdb", "-D", "pg", "-U", "shop", "-A", "trust", "--no-sync"], **how)  # noqa: PLW1510
        subprocess.run([*control, "start"], **how)  # noqa: PLW1510
        try:
            yield port, f"__import__('subprocess').run({[*control, 'restart']!r}, **{how!r})"
        finally:
            subprocess.run([*control, "stop", "-m", "immediate"], **how)  # noqa: PLW1510


@pytest.mark.long
def test_persistent_connections_survive_a_restart_of_postgresql(tmp_path, postgres):
    port, restart = postgres
    database = (
        '{"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop", "HOST": "127.0.0.1", '
        f'"PORT": {port}, "CONN_MAX_AGE": null, "CONN_HEALTH_CHECKS": true}}'
    )
    assert output_of(tmp_path, SERVICE.replace("BREAK", restart), database) == EXPECTED

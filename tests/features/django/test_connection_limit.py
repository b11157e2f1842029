"""Many functions don't mean many connections to the database."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import psycopg
import pytest

from tests.support.ports import free_address
from tests.support.postgres import postgres
from tests.support.processes.nodes import node_of
from tests.support.processes.programs import PATIENCE, running
from tests.support.waiting import eventually

__all__ = ["postgres"]

pytestmark = pytest.mark.long

SITE = """
import json, os, sys
from django.conf import settings

database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop", "HOST": "127.0.0.1"}
settings.configure(INSTALLED_APPS=["coterie.django"], SECRET_KEY="x", DATABASES={"default": database | json.loads(os.environ["DATABASE"])})
from django.core.wsgi import get_wsgi_application
from django.db import connection
from coterie.django import cluster

def work() -> tuple[int, int]:
    with connection.cursor() as cursor:
        cursor.execute("select pg_sleep(0.3)")
        cursor.execute("select count(*) from pg_stat_activity where backend_type = 'client backend'")
        return cursor.fetchone()[0], os.getpid()

functions = [cluster.task(name=f"work-{number}", retries=0)(work) for number in range(50)]
application = get_wsgi_application()

if __name__ == "__main__":
    with cluster.batch():
        tasks = [function.enqueue() for function in functions for _ in range(6)]
    print(json.dumps([task.result(60) for task in tasks]))
"""


@pytest.mark.parametrize("max_age", [0, None])
def test_fifty_functions_under_three_workers_need_few_connections(tmp_path, postgres, max_age):
    port = postgres[0]
    (tmp_path / "shop.py").write_text(SITE)
    variables = {"HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path), "DATABASE": json.dumps({"PORT": port, "CONN_MAX_AGE": max_age})}
    variables |= {"COTERIE_ID": "n1", "COTERIE_BOOTSTRAP": "1", "COTERIE_DATA": str(tmp_path / "data")}
    variables |= dict.fromkeys(("COTERIE_RAFT_ADDR", "COTERIE_MEM_BIND", "COTERIE_MGMT_ADDR"), "127.0.0.1:0")
    server = [sys.executable, "-m", "gunicorn", "shop:application", "--workers", "3", "--bind", free_address()]

    def connections():
        with psycopg.connect(host="127.0.0.1", port=port, user="shop", dbname="postgres") as own:
            return own.execute("select count(*) - 1 from pg_stat_activity where backend_type = 'client backend'").fetchone()[0]

    with running(tmp_path, *server, **variables):
        eventually(lambda: node_of(tmp_path / "data"), within=PATIENCE)
        command = [sys.executable, "shop.py"]
        results = json.loads(subprocess.check_output(command, cwd=tmp_path, env=os.environ | variables, timeout=2 * PATIENCE))
        counts, workers = zip(*results, strict=True)
        print(f"at most {max(counts)} connections, from {len(set(workers))} workers")
        assert len(results) == 300 and 8 <= max(counts) < 40
        eventually(lambda: connections() == 0, within=PATIENCE)

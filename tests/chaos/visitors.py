"""An application whose processes and database connections come and go.

`tests.chaos.endurance` measures its worker and its node. Each visitor is a new process that offers all functions, uses each, and ends.
Each async query has its own connection and cursor class, as with tools that measure queries. It needs PostgreSQL.
"""

from __future__ import annotations

import select
import subprocess
import sys
from typing import Any, Final

import django
from asgiref.sync import sync_to_async
from django import db
from django.conf import settings
from django.db.backends.signals import connection_created

from coterie import Cluster, ClusterActor
from coterie.testing import FREE_PORT

QUERIES: Final = 20  # after each visitor
PAUSE: Final = 1.0  # seconds between two visitors


class Counter(ClusterActor[int]):
    def add(self) -> None:
        self.state += 1


def book(order: int) -> None:
    pass


def measure_queries(connection: Any, **_: object) -> None:
    connection.connection.cursor_factory = type("Measured", (connection.connection.cursor_factory,), {})


@sync_to_async
def select_one() -> None:
    with db.connection.cursor() as cursor:
        cursor.execute("select 1")


async def query() -> None:
    await select_one()


def main(role: str, data_dir: str, port: str) -> None:
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop", "HOST": "127.0.0.1", "PORT": port}
    settings.configure(DATABASES={"default": database})
    django.setup()
    connection_created.connect(measure_queries)
    addresses = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT)
    # These limits are reached within the first third of the time.
    limits = {"retain_records": 100, "trailing_entries": 100, "command_snapshot_every": 100}
    cluster = Cluster(node_id="host", bootstrap=True, data_dir=data_dir, request_timeout=60, **addresses, **limits)
    cluster.on("orders", each="cluster", name="book on orders")(book)
    cluster.actor(name="counter", each="key")(Counter)
    task = cluster.task(keep=10)(query)
    with cluster:
        cluster.publish("orders", 1, acks="all")
        cluster.actor_named("counter", Counter, key="visits").ask(Counter.add)
        for _ in range(10):  # the node's buffer for this connection grows
            cluster.cache("pages", bytes).put("home", b"x" * 100_000)
        if role == "visitor":
            return
        print("ready", flush=True)
        visitors = 0
        while not select.select([sys.stdin], [], [], PAUSE)[0]:  # until the campaign writes to it, or ends
            subprocess.run([sys.executable, "-m", "tests.chaos.visitors", "visitor", data_dir, port], check=True)
            for _ in range(QUERIES):
                task.enqueue().result(60)
            visitors += 1
        print(f"visitors: {visitors}, queries: {visitors * QUERIES}")


if __name__ == "__main__":
    main(*sys.argv[1:])

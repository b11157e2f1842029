"""Make tests/data/actors: the content of `make_data_dir_stores`, and actors with states, mailboxes and an outbox.

    python -m tools.make_data_dir_actors DIRECTORY

Version 0.6.0 wrote the files in format 9. Keep them as they are. tests/features/compatibility/test_stored_actors.py checks the actors.
"""

from __future__ import annotations

import os
import sys
import tempfile
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from coterie import Cluster, ClusterActor, Publish
from tools import make_data_dir_stores, make_data_dir_tasks

HERE = make_data_dir_tasks.HERE.with_name("actors")
# A leader empties the outbox at once. With this in its process, it sends nothing while the file `hold` exists.
HOLD_OUTBOX = """
import math, os
from coterie.state.durable.outbox import OutboxSender
due_at = OutboxSender.due_at
OutboxSender.due_at = lambda *arguments: math.inf if os.path.exists({hold!r}) else due_at(*arguments)
"""
refunded = threading.Semaphore(0)


@dataclass
class Sale:
    cents: int


@dataclass
class Refund:
    cents: int


class Billing(ClusterActor[list[int]]):
    def on_receive(self, message: Sale | Refund) -> list[int]:
        cents = message.cents if isinstance(message, Sale) else -message.cents
        self.state.append(cents)
        self.node.tell(Publish("booked", cents))
        self.node.actor_named("audit", Audit).tell(cents)
        if isinstance(message, Refund):
            refunded.release()
        return self.state


class Audit(ClusterActor[list[int]]):
    def on_receive(self, message: int) -> list[int]:
        self.state.append(message)
        return self.state


def send(cluster: Cluster, cents: int) -> None:
    cluster.publish("sales", Sale(cents))
    cluster.actor_named("billing", Billing).tell(Refund(cents + 1))


def add(cluster: Cluster, producer: Cluster, tasks: dict[str, Any], part: str) -> None:
    make_data_dir_stores.add(cluster, producer, tasks, part)
    base = 10 if part == "stored" else 20
    with Cluster(cluster.config) as host:
        host.register(Billing, name="billing", topics="sales")
        if part == "stored":
            host.register(Audit, name="audit")
            host.actor_named("billing", Billing).ask(Sale(1))
            assert host.actor_named("audit", Audit).ask(2) == [1, 2]
            Path("hold").touch()
        send(host, base)
        for _ in range(1 if part == "stored" else 2):  # the second part also gets the messages that the first has left
            assert refunded.acquire(timeout=20)
    send(producer, base + 2)
    producer.actor_named("audit", Audit).tell(100 * base)


if __name__ == "__main__":
    target = Path(sys.argv[1]).absolute()
    os.chdir(folder := tempfile.mkdtemp())
    Path("sitecustomize.py").write_text(HOLD_OUTBOX.format(hold=str(Path("hold").absolute())))
    os.environ["PYTHONPATH"] = os.pathsep.join([folder, str(Path(__file__).resolve().parent.parent)])
    make_data_dir_tasks.make(target, add)
    os._exit(0)

"""Make tests/data/orders: half-done calls of a class with `finish=True`, for keys and a named actor.

    python -m tools.make_data_dir_orders DIRECTORY

Version 0.9.0 wrote the files in format 12. Keep them as they are. Its classes had `finish=True`.
tests/features/compatibility/test_stored_orders.py checks them.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from coterie import Cluster, ClusterActor, DeadlineExceeded, __version__
from tests.support.waiting import eventually
from tools import make_data_dir_tasks
from tools.make_data_dir_keys import EARLY_CLOCK

HERE = make_data_dir_tasks.HERE.with_name("orders")
WRITER = "import sys; from tools.make_data_dir_orders import write; write(sys.argv[1])"


class Courier(ClusterActor[int]):
    def ship(self) -> None:
        self.state += 1


class Order(ClusterActor[dict[str, str]]):
    """Notes which version has run each step, and the id that the step saw."""

    is_broken = False  # True in the writer

    def buy_soon(self) -> None:
        self.timers.set("soon", Order.buy, after=0.01)

    def buy(self, timeout: float = 1e6) -> None:
        self.state["charge"] = self.node.step("charge", self._stamp, str(self.node.uuid("order")))
        try:
            self.node.actor_named("courier", Courier, key=getattr(self, "key", "till")).using(timeout=timeout).ask(Courier.ship)
        except DeadlineExceeded:
            self.state["refund"] = self.node.step("refund", self._stamp, str(self.node.uuid("order")))
        self.state["mail"] = self.node.step("mail", self._mail, str(self.node.uuid("order")))

    def _stamp(self, order: str) -> str:
        return f"{__version__} {order}"

    def _mail(self, order: str) -> str:
        if self.is_broken:
            raise ConnectionError("the mail server is down")
        return self._stamp(order)


def register(cluster: Cluster) -> None:
    """Register all actors but the courier."""
    cluster.register(Order, name="order", each="key")
    cluster.register(Order, name="till")


def order(cluster: Cluster, key: str) -> Any:
    return cluster.actor_named("till", Order) if key == "till" else cluster.actor_named("order", Order, key=key)


def write(target: str) -> None:
    Order.is_broken = True
    directory = Path(target, "n1")
    cluster = Cluster(node_id="n1", data_dir=str(directory), bootstrap=True, **make_data_dir_tasks.ANYWHERE)
    register(cluster)
    cluster.start()
    with Cluster(cluster.config) as host:  # asks to the courier stay open, because no process has it afterwards
        host.register(Courier, name="courier", each="key")
    order(cluster, "waiting").tell(Order.buy)
    order(cluster, "tick").ask(Order.buy_soon)
    for key in ("refunded", "till"):
        order(cluster, key).tell(Order.buy, 0.5)
    eventually(lambda: ("courier", 4) in [(actor.name, actor.waiting) for actor in cluster.status().actors or ()], within=30)
    eventually(lambda: sum("mail server" in repr(actor) for actor in cluster.status().actors or ()) == 2, within=30)
    subprocess.run([sys.executable, "-m", "coterie.cli", "backup", str(Path(target, "n1.backup")), "--data", str(directory)], check=True)
    os.kill(int((directory / "LOCK").read_text()), signal.SIGKILL)
    for name in ("LOCK", "node.sock", "node.log", "members.json", "raft/lock.mdb", "buffer/lock.mdb"):
        (directory / name).unlink(missing_ok=True)
    os._exit(0)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "sitecustomize.py").write_text(EARLY_CLOCK)
        os.environ["PYTHONPATH"] = os.pathsep.join([folder, str(Path(__file__).resolve().parent.parent)])
        subprocess.run([sys.executable, "-c", WRITER, str(Path(sys.argv[1]).absolute())], cwd=folder, check=True)

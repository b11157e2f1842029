"""Make tests/data/rows: keys with rows and a history, and calls that are half done after `GaveUp` and `CallCancelled`.

    python -m tools.make_data_dir_rows DIRECTORY

Version 0.10.0 wrote the files in format 13. Keep them as they are. Its classes had `finish=True`.
tests/features/compatibility/test_stored_rows.py checks them.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from coterie import CallCancelled, Cluster, ClusterActor, GaveUp, Rows, __version__
from tests.support.waiting import eventually
from tools import make_data_dir_tasks
from tools.make_data_dir_keys import EARLY_CLOCK

HERE = make_data_dir_tasks.HERE.with_name("rows")
WRITER = "import sys; from tools.make_data_dir_rows import write; write(sys.argv[1])"
NOTES = 300


class Courier(ClusterActor[int]):
    def ship(self) -> None:
        self.state += 1


class Customer(ClusterActor[int]):
    """Its rows say which version has run each step."""

    is_broken = False  # True in the writer
    notes = Rows[int, str]()
    steps = Rows[str, str]()

    def note(self, count: int) -> None:
        for _ in range(count):
            self.state += 1
            self.notes.append(f"note {self.state}")

    def forget(self, number: int) -> None:
        self.notes.delete(number)

    def buy(self, patience: float) -> None:
        self.steps.put("charge", self.node.step("charge", self._stamp))
        try:
            self.node.actor_named("courier", Courier, key=self.key).using(give_up_after=patience).ask(Courier.ship)
        except (GaveUp, CallCancelled) as error:
            self.steps.put(type(error).__name__, self.node.step("refund", self._stamp))
        self.steps.put("mail", self.node.step("mail", self._mail))

    def _stamp(self) -> str:
        return __version__

    def _mail(self) -> str:
        if self.is_broken:
            raise ConnectionError("the mail server is down")
        return __version__


def register(cluster: Cluster) -> None:
    """Register all actors but the courier."""
    cluster.register(Customer, name="customer", each="key", history="36500d")


def write(target: str) -> None:
    Customer.is_broken = True
    directory = Path(target, "n1")
    cluster = Cluster(node_id="n1", data_dir=str(directory), bootstrap=True, **make_data_dir_tasks.ANYWHERE)
    register(cluster)
    cluster.start()
    with Cluster(cluster.config) as host:  # asks to the courier stay open, because no process has it afterwards
        host.register(Courier, name="courier", each="key")
    ada = cluster.actor_named("customer", Customer, key="ada")
    ada.using(message_id="notes").ask(Customer.note, NOTES)
    ada.using(message_id="forget").ask(Customer.forget, NOTES)
    cluster.actor_named("customer", Customer, key="impatient").tell(Customer.buy, 0.5)
    fickle = cluster.actor_named("customer", Customer, key="fickle")
    fickle.using(message_id="buy").tell(Customer.buy, 1e6)
    operator = cluster.actor_operator("customer")
    eventually(lambda: operator.show(key="fickle").get("waitsFor"), within=30)
    fickle.cancel(message_id="buy")
    for key in ("impatient", "fickle"):
        eventually(lambda key=key: "mail server" in (operator.show(key=key).get("reason") or ""), within=30)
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

"""Bill the example's customers, lose the host, and restore a backup from before the billing time.

Run it with `python -m tests.chaos.examples.restore`. At the loss, a third of the customers have paid and have an invoice.
Another third have paid, but the bank's answer was lost. The bank has refused the rest.
After the restore, each timer must fire again with its first ids, and each customer must have one charge and one invoice.
"""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Final

from tests.chaos.__main__ import tell
from tests.chaos.examples.billing import Project, main
from tests.chaos.examples.hosts import PATIENCE
from tests.support.postgres import running_postgres
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

FAILING_BANK: Final = """
_charge = charge

def charge(customer: str, cents: int, *, idempotency_key: str) -> str:
    third = 0 if os.path.exists("mended") else int(customer.split("-")[1]) % 3
    receipt = _charge(customer, cents, idempotency_key=idempotency_key) if third < 2 else ""
    with open("requests", "a") as requests:
        requests.write(customer + "\\n")
    if third:
        raise ConnectionError("the bank has not answered")
    return receipt
"""
# The example takes its idempotency keys from the period. Other programs rely on the ids of a tick, so those are recorded too.
WATCHED_TICKS: Final = """
_bill = Subscription.bill

def bill(self) -> None:
    with open("ids", "a") as ids:
        ids.write(f"{self.key} {self.node.uuid('charge')}\\n")
    _bill(self)

bill.__qualname__ = _bill.__qualname__
Subscription.bill = bill
"""


def wait_idle(project: Project, customers: list[str]) -> None:
    """Wait until each customer has a timer, and no message."""

    def is_idle() -> bool:
        keys = json.loads(project.python("-m", "coterie", "actors", "keys", "subscription", f"--limit={len(customers)}"))["keys"]
        return sum(key["timerCount"] == 1 and not key["waiting"] for key in keys) == len(customers)

    eventually(is_idle, "all messages have ended", PATIENCE, longest_pause=1)


def bill_partly(project: Project, customers: list[str]) -> None:
    billed = sorted((customer, 900) for customer in customers[::3])
    time.sleep(max(0, project.due - time.time()))
    eventually(lambda: set(project.requests()) == set(customers) and project.invoices() == billed, "all timers fire", PATIENCE)
    assert project.charges() == sorted((customer, 900) for customer in customers[::3] + customers[1::3])
    tell(f"{len(project.charges())} customers have paid, and {len(billed)} have an invoice")


def restore(project: Project) -> None:
    data = project.directory / "data"
    eventually(lambda: not node_of(data), "the node is dead", PATIENCE)
    data.rename(project.directory / "lost")
    for name in ("stdout", "stderr"):
        (project.directory / name).rename(project.directory / f"{name}-before")
    tell("the host is lost, and `coterie restore` says:")
    print(project.python("-m", "coterie", "restore", "night.backup", "data", "--output=table"), flush=True)


def check(project: Project, customers: list[str]) -> str:
    eventually(lambda: set(project.requests()) == set(customers), "all timers fire again", PATIENCE)
    wait_idle(project, customers)
    project.check_paid_once(customers)
    requests = project.requests()
    assert requests.total() == len(customers), f"a timer has fired again more than once: {requests.most_common(10)}"
    ids = set((project.directory / "ids").read_text().splitlines())
    assert sorted(line.split()[0] for line in ids) == sorted(customers), f"the ticks of {len(customers)} customers have {len(ids)} ids"
    assert len({line.split()[1] for line in ids}) == len(customers), "two customers share an id"
    assert not (letters := json.loads(project.python("-m", "coterie", "actors", "letters", "subscription"))["letters"]), letters
    return (
        f"{len(customers)} customers, {requests.total()} requests to the bank after the restore, {len(ids)} ids of ticks, "
        f"{len(project.charges())} charges and {len(project.invoices())} invoices"
    )


def run(directory: Path, environment: Path, customers: list[str], lead: int) -> str:
    (directory / "requests").touch()
    with running_postgres() as database:
        project = Project(directory, environment, database, lead, {"bank.py": FAILING_BANK, "tasks.py": WATCHED_TICKS})
        with project.serving() as web:
            project.sign_up(web, customers)
            wait_idle(project, customers)
            project.python("-m", "coterie", "backup", "night.backup")
            assert time.time() < project.due, "the backup has lasted until billing time; raise --lead"
            bill_partly(project, customers)
        restore(project)
        (directory / "requests").write_text("")
        (directory / "mended").touch()
        with project.serving():
            return check(project, customers)


if __name__ == "__main__":
    main("restore", __doc__, run)

"""Bill the example's customers while PostgreSQL is down for a minute, and kill a worker.

Run it with `python -m tests.chaos.examples.subscriptions`. The example runs from a wheel, under gunicorn with three workers.
Each customer must get one charge and one invoice. A violation ends the run with exit code 1 and keeps the logs.
"""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Final

from tests.chaos.__main__ import tell
from tests.chaos.examples.billing import Project, main
from tests.chaos.examples.hosts import PATIENCE
from tests.support.postgres import Postgres, running_postgres
from tests.support.waiting import eventually

OUTAGE: Final = 60  # seconds
AFTERMATH: Final = 10  # seconds in which a late second charge could still show
VICTIM: Final = "customer-0"
# The victim's first charge never returns, so its worker dies after the money has moved and before the step is stored.
WATCHED_BANK: Final = f"""
import threading
_charge = charge

def charge(customer: str, cents: int, *, idempotency_key: str) -> str:
    receipt = _charge(customer, cents, idempotency_key=idempotency_key)
    with open("requests", "a") as requests:
        requests.write(customer + "\\n")
    if customer == {VICTIM!r} and not os.path.getsize("victim"):
        with open("victim", "w") as victim:
            victim.write(str(os.getpid()))
        threading.Event().wait()
    return receipt
"""


def disturb(directory: Path, database: Postgres, due: float) -> None:
    assert time.time() < due - 3, "the signups have lasted until billing time; raise --lead"
    time.sleep(due - 2 - time.time())
    database.control("stop", "-m", "immediate")
    stopped = time.monotonic()
    tell("PostgreSQL is stopped")
    worker = int(eventually((directory / "victim").read_text, "the victim is charged", within=PATIENCE))
    os.kill(worker, signal.SIGKILL)
    tell(f"a worker is killed inside a charge, {time.time() - due:.1f} s after billing time")
    time.sleep(max(0, stopped + OUTAGE - time.monotonic()))
    database.control("start")
    tell(f"PostgreSQL is back after {time.monotonic() - stopped:.0f} s")


def check(project: Project, customers: list[str]) -> str:
    began = time.monotonic()
    eventually(lambda: len(project.invoices()) >= len(customers), within=PATIENCE, longest_pause=1)
    took = time.monotonic() - began
    time.sleep(AFTERMATH)
    project.check_paid_once(customers)
    requests = project.requests()
    assert requests[VICTIM] == max(requests.values()) == 2, f"only the kill may repeat a step: {requests.most_common(10)}"
    return (
        f"{len(customers)} customers, {len(project.charges())} charges from {requests.total()} requests to the bank, "
        f"and {len(project.invoices())} invoices, the last one {took:.0f} s after the outage"
    )


def run(directory: Path, environment: Path, customers: list[str], lead: int) -> str:
    (directory / "victim").touch()
    with running_postgres() as database:
        project = Project(directory, environment, database, lead, {"bank.py": WATCHED_BANK})
        with project.serving() as web:
            project.sign_up(web, customers)
            disturb(directory, database, project.due)
            return check(project, customers)


if __name__ == "__main__":
    main("subscriptions", __doc__, run)

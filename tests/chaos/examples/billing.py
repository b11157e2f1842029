"""The subscriptions example under gunicorn with three workers, from a wheel and with PostgreSQL. Two campaigns bill its customers."""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import signal
import sqlite3
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx
import psycopg

from tests.chaos.__main__ import tell
from tests.chaos.examples.hosts import PATIENCE, install, outside_the_clone
from tests.support.ports import free_entry, free_port
from tests.support.postgres import Postgres
from tests.support.processes.commands import ROOT
from tests.support.processes.programs import running
from tests.support.waiting import eventually


class Project:
    """A copy of the example.

    Args:
        lead: The least seconds until billing time.
        additions: Source to append to each of these files of the example.

    Attributes:
        due: The billing time, by the wall clock.
    """

    def __init__(self, directory: Path, environment: Path, database: Postgres, lead: int, additions: dict[str, str]) -> None:
        self.directory = directory
        self.database = database
        self._python = str(environment / "bin/python")
        self._port = free_port()
        shutil.copytree(ROOT / "examples", directory / "examples")
        for name, source in additions.items():
            with (directory / "examples/subscriptions" / name).open("a") as file:
                file.write(source)
        self._variables = {"PGHOST": "127.0.0.1", "PGPORT": str(database.port), "PGUSER": "shop", "PGDATABASE": "postgres"}
        self._variables |= {"DJANGO_SETTINGS_MODULE": "examples.subscriptions.settings", "HOME": str(directory)}
        self._variables |= {"COTERIE_HOSTS": free_entry(), "COTERIE_DATA": str(directory / "data")}
        imported = self.python("-c", "import coterie; print(coterie.__file__)")
        assert Path(imported).is_relative_to(environment), f"the workers would import {imported}"
        self.python("-m", "django", "migrate", "-v0")
        self.due = ((time.time() + lead) // 60 + 1) * 60
        self._variables["BILLING_CRON"] = time.strftime("%M %H %d * *", time.gmtime(self.due))

    def python(self, *words: str) -> str:
        """Run a command with the project's settings, and return its output."""
        return subprocess.check_output([self._python, *words], cwd=self.directory, env=os.environ | self._variables, text=True)

    @contextlib.contextmanager
    def serving(self) -> Iterator[httpx.Client]:
        """Run the workers and their node, and kill them at the end."""

        def is_up() -> bool:
            with contextlib.suppress(httpx.ConnectError):
                return web.get("nobody").is_success
            return False

        command = self._python, "-m", "gunicorn", "examples.subscriptions.wsgi", "--workers=3", f"--bind=127.0.0.1:{self._port}"
        with (
            running(self.directory, *command, **self._variables),
            httpx.Client(base_url=f"http://127.0.0.1:{self._port}/subscriptions/", timeout=PATIENCE, trust_env=False) as web,
        ):
            eventually(is_up, within=PATIENCE)
            yield web

    def sign_up(self, web: httpx.Client, customers: list[str]) -> None:
        for customer in customers:
            web.put(customer).raise_for_status()
        tell(f"{len(customers)} customers have signed up, {self.due - time.time():.0f} s before billing time")

    def requests(self) -> Counter[str]:
        """Count each customer's requests, which an addition to the bank must record."""
        return Counter((self.directory / "requests").read_text().split())

    def charges(self) -> list[tuple[str, int]]:
        with contextlib.closing(sqlite3.connect(self.directory / "subscriptions-bank.db", timeout=PATIENCE)) as bank:
            return sorted(bank.execute("select customer, cents from charges"))

    def invoices(self) -> list[tuple[str, int]]:
        with psycopg.connect(host="127.0.0.1", port=self.database.port, user="shop", dbname="postgres") as connection:
            return sorted(connection.execute("select customer_id, cents from subscriptions_invoice"))

    def check_paid_once(self, customers: list[str]) -> None:
        charges = self.charges()
        invoices = self.invoices()
        assert charges == invoices == sorted((customer, 900) for customer in customers), f"charges: {charges}; invoices: {invoices}"


def main(module: str, description: str | None, run: Callable[[Path, Path, list[str], int], str]) -> None:
    """Run a campaign, which gets its directory, the environment, the customers and the lead, and returns its figures."""
    parser = argparse.ArgumentParser(prog=f"python -m tests.chaos.examples.{module}", description=(description or "").splitlines()[0])
    parser.add_argument("--customers", type=int, default=200, help="(%(default)s)")
    parser.add_argument("--lead", type=int, default=45, help="the least seconds for the start and the signups (%(default)s)")
    parser.add_argument("--environment", type=Path, help="keep the environment with the wheel here, or use the one that is here already")
    parser.add_argument("--keep", action="store_true", help="the logs, also without a violation")
    given = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no process is left
    for name in os.environ.keys() - outside_the_clone().keys():
        del os.environ[name]
    directory = Path(tempfile.mkdtemp(prefix=f"coterie-{module}-"))
    environment = (given.environment or directory / "environment").resolve()
    if not environment.exists():
        install(environment, ("django", "gunicorn", "psycopg[binary]"))
    tell(f"in {directory}, with the wheel in {environment}")
    customers = [f"customer-{number}" for number in range(given.customers)]
    tell(f"no violation: {run(directory, environment, customers, given.lead)}")
    if not given.keep:
        shutil.rmtree(directory)

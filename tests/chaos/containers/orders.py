"""Counts orders, receipts and repeated tasks around a procedure."""

from __future__ import annotations

import contextlib
import enum
import time
from collections.abc import Callable, Iterator

from tests.chaos.containers.stage import Failed, Stage

WAIT = 120.0


class MayRepeat(enum.Enum):
    """The programs whose tasks a procedure may repeat."""

    NOTHING = ()
    TASKS_OF_REPLICAS = ("uvicorn",)
    ANY_TASK = ("uvicorn", "coterie")


def repeated(mails: list[list[str]], since: int) -> list[tuple[str, str]]:
    """Return each task that ran again in `mails[since:]`, with the program of its previous attempt."""
    previous: dict[str, str] = {}
    found = []
    for position, (task, program) in enumerate(mails):
        if position >= since and task in previous:
            found.append((task, previous[task]))
        previous[task] = program
    return found


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + WAIT
    while not condition():
        if time.monotonic() > deadline:
            raise Failed(f"waited {WAIT:.0f} s until {what}")
        time.sleep(0.2)


class Orders:
    """The orders of one shop, whose web servers have `ports` in the manual."""

    def __init__(self, stage: Stage, *ports: int) -> None:
        self._stage = stage
        self._ports = [stage.ports[port] for port in ports]
        self._excused: set[int] = set(stage.customers("acknowledged"))  # at first, the orders of other shops

    def acknowledged(self) -> set[int]:
        return set(self._stage.customers("acknowledged")) - self._excused

    def excuse_all_but(self, kept: set[int]) -> None:
        """Accept the loss of the other orders so far, as the manual does after a restore."""
        self._excused |= self.acknowledged() - kept

    def check_servers(self) -> None:
        """Every web server must answer the first request."""
        for port in self._ports:
            status, text = self._stage.customers("ask", port, "/price")
            if status != 200:
                raise Failed(f"the procedure has ended, but the web server on port {port} answers {status}: {text}")

    @contextlib.contextmanager
    def during(self, title: str, may_repeat: MayRepeat = MayRepeat.NOTHING) -> Iterator[None]:
        """Place orders before, during and after the block. Then check all orders of the shop."""
        began = time.monotonic()
        customers = self._stage.customers
        earlier_mails = len(customers("mails"))
        customers("begin", self._ports)
        wait_until(lambda: len(customers("mails")) >= earlier_mails + 6, "tasks run")
        yield
        self.check_servers()
        so_far = self.acknowledged()
        wait_until(lambda: self.acknowledged() - so_far, "the shop takes an order")
        customers("pause")

        orders = self.acknowledged()
        for number in sorted(orders):
            answer = customers("ask", self._ports[0], f"/receipts/{number}")
            if answer != [200, f'"{number}@example.org paid 100"']:
                raise Failed(f"{title}: order {number} was acknowledged, but its receipt is {answer}")
        repeats = repeated(customers("mails"), earlier_mails)
        seconds = time.monotonic() - began
        print(f"{title}: {len(orders)} orders so far, each with its receipt; {len(repeats)} tasks ran again; {seconds:.0f} s", flush=True)
        if forbidden := [task for task, program in repeats if program not in may_repeat.value]:
            raise Failed(f"{title}: these tasks ran again: {forbidden}")

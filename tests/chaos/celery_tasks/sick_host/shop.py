"""The Django project of each machine: its Celery tasks, and its web process.

All processes append notes to one file, which is on no host's disk. Files beside it tell them what to do.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import logging
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import django
from celery import Celery, chord, signals
from django.conf import settings
from django.core.cache import cache
from kombu.exceptions import OperationalError

from coterie import ClusterActor, CoterieError
from coterie.django import cluster
from tests.chaos.celery_tasks.sick_host.checks import HELD, NOTES, PARTS, RELEASE, ROUND

HOME: Final = Path(os.environ["CHAOS_HOME"])
MACHINE: Final = os.environ["CHAOS_MACHINE"]
LOCK_TIMEOUT: Final = 3600  # seconds; longer than any fault

settings.configure(INSTALLED_APPS=["coterie.django"], CACHES={"default": {"BACKEND": "coterie.django.Cache"}})
django.setup()
app = Celery("shop", broker="coterie://", backend="coterie://")
app.set_default()  # for all threads


def note(kind: str, label: str, value: object = None) -> None:
    with (HOME / NOTES).open("ab", buffering=0) as notes:
        notes.write(json.dumps([kind, label, MACHINE, time.monotonic(), value, os.getpgrp()]).encode() + b"\n")


@signals.task_postrun.connect
def returned(task: Any, args: list[Any], **_: object) -> None:
    """Note that a step has stored its result and sent its next step."""
    if task.name == "pack":
        note("returned", *args)
    elif task.name in ("hold", "charge", "ship"):
        note("returned", args[-1], task.name)


@app.task(name="hold")
def hold(label: str) -> None:
    """Hold a lock from before the fault until its middle."""
    note("step", label, "hold")
    with cache.lock(MACHINE, timeout=LOCK_TIMEOUT):
        note("holding", label)
        while not (HOME / RELEASE).exists():
            time.sleep(0.2)


@app.task(name="charge")
def charge(label: str) -> None:
    note("step", label, "charge")
    with cache.lock(label, timeout=LOCK_TIMEOUT):
        time.sleep(0.2)


@app.task(name="pack")
def pack(label: str, part: str) -> str:
    note("step", label, part)
    time.sleep(0.1)
    return part


@app.task(name="ship")
def ship(parts: list[str], label: str) -> None:
    note("step", label, "ship")
    note("finished", label, parts)


@dataclass
class Count:
    issued: int = 0


class Tickets(ClusterActor[Count]):
    def on_receive(self, message: str) -> int:
        self.state.issued += 1
        return self.state.issued


class Web:
    """Makes each kind of call in a thread of its own, while a round lasts."""

    def __init__(self) -> None:
        self.orders = itertools.count()
        self.tickets = 0
        self.held_in = ""

    def send(self, kind: str, workflow: Callable[[str], Any]) -> None:
        label = f"{MACHINE}/{kind}/{next(self.orders)}"
        workflow(label).delay()
        note("accepted", label)

    def chain(self) -> None:
        self.send("chain", lambda label: charge.si(label) | ship.si(PARTS, label))

    def chord(self) -> None:
        self.send("chord", lambda label: chord([pack.si(label, part) for part in PARTS], ship.s(label)))

    def hold(self) -> None:
        if self.held_in != (current := current_round()) and current:
            self.send("hold", lambda label: hold.si(label).set(queue=MACHINE) | ship.si(PARTS, label))
            self.held_in = current

    def lock(self) -> None:
        with cache.lock(f"{MACHINE}/{next(self.orders)}", timeout=LOCK_TIMEOUT):
            pass
        note("served", "lock")

    def intrude(self) -> None:
        """Try the locks that the tasks `hold` have."""
        for name in (HOME / HELD).read_text().split():
            lock = cache.lock(name, timeout=LOCK_TIMEOUT)
            if lock.acquire(blocking=False):
                if not (HOME / RELEASE).exists():
                    note("intruded", name)
                lock.release()

    def actor(self) -> None:
        label = f"{MACHINE}/{self.tickets}"  # the same again after an error
        note("ticket", label, cluster.actor_named("tickets", Tickets).ask("next", message_id=label))
        note("served", "actor")
        self.tickets += 1

    def repeat(self, call: Callable[[], None], pause: float) -> None:
        while True:
            try:
                if current_round():
                    call()
            except (CoterieError, OperationalError) as error:
                note("refused", call.__name__, repr(error))
            except Exception as error:  # noqa: BLE001 - the checks report it, and the load goes on
                note("crashed", call.__name__, repr(error))
            time.sleep(pause)

    def run(self) -> None:
        cluster.start()
        cluster.register(Tickets, name="tickets")
        for call, pause in (self.chain, 2), (self.chord, 2), (self.hold, 1), (self.lock, 1), (self.intrude, 3), (self.actor, 1):
            threading.Thread(target=self.repeat, args=(call, pause), daemon=True).start()
        while True:
            with contextlib.suppress(CoterieError):
                status = cluster.status()
                note("status", status.leader_id or "", status.may_fail)
            time.sleep(1)


def current_round() -> str:
    return (HOME / ROUND).read_text()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    Web().run()

"""A Celery application with each way in which a task goes on. It has Celery's early acknowledgements."""

from __future__ import annotations

import json
import os
import signal
import time
from pathlib import Path

from celery import Celery, chord, group
from kombu.exceptions import OperationalError

import coterie.celery  # noqa: F401

WAYS = ("chain", "retry", "autoretry", "link", "errback", "replace", "chord", "chained chord")
LOAD = "x" * 150_000  # more than the tenth by which tasks may exceed a backlog of 1 MiB


def create(home: Path, name: str, **settings: object) -> Celery:
    app = Celery("orders", broker=f"coterie:///{name}", backend=f"coterie:///{name}", set_as_current=False)
    app.conf.update(broker_connection_retry_on_startup=True, task_track_started=True, **settings)

    def write(*what: object) -> None:
        with (home / f"{name}.notes").open("a") as notes:
            notes.write(json.dumps(what) + "\n")

    def pass_gate(gate):
        write("waits", gate)
        while not (home / gate).exists():
            time.sleep(0.02)

    @app.task(name="charge", shared=False, bind=True, autoretry_for=(KeyError,), default_retry_delay=0, throws=(ValueError,))
    def charge(self, gate, way, load=""):
        pass_gate(gate)
        if way == "errback":
            raise ValueError(way)
        if way == "replace":
            raise self.replace(ship.s(LOAD, gate, way))
        if way == "retry" and not self.request.retries:
            raise self.retry(args=[gate, way, LOAD])
        if way == "autoretry" and not self.request.retries:
            raise KeyError(way)
        return ship(None, gate, way) if self.request.retries else LOAD

    @app.task(name="ship", shared=False, bind=True)
    def ship(self, _, gate, way):
        write("done", gate, way)
        return way

    @app.task(name="mailing", shared=False)
    def mailing():
        return fill(app, 10_000)

    @app.task(name="pause", shared=False)
    def pause(pid):
        os.kill(pid, signal.SIGSTOP)

    return app


def order(app: Celery, gate: str) -> dict:
    """Send one workflow of each way, which waits for the file `gate`. Returns those with a result."""
    results = {}
    for way in WAYS:
        first, last = app.tasks["charge"].si(gate, way), app.tasks["ship"].s(gate, way)
        if way in ("link", "errback"):
            first.apply_async(**{"link" if way == "link" else "link_error": last})
        else:
            canvases = {
                "chain": first.clone() | last.clone(),
                "chord": chord([first.clone(), first.clone()], last.clone()),
                "chained chord": first.clone() | group(first.clone(), first.clone()) | last.clone(),
            }
            results[way] = canvases.get(way, first).delay()
    return results


def fill(app: Celery, size: int) -> int:
    """Send to a queue without workers until the backlog is full. Returns how many fit."""
    sent = 0
    try:
        while True:
            app.send_task("mail", ["x" * size], queue="mail", retry=False, ignore_result=True)
            sent += 1
    except OperationalError as error:
        assert "backlog_size" in str(error), error
    return sent


if "SHOP" in os.environ:  # in a worker
    app = create(Path.cwd(), os.environ["SHOP"], **json.loads(os.environ["SHOP_OPTIONS"]))
    app.set_current()

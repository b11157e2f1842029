"""The Celery application of the broker's tests. Its tasks write what happens to a file."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path

from celery import Celery, signals
from celery.exceptions import Reject, SoftTimeLimitExceeded
from kombu import Exchange, Queue
from kombu.common import Broadcast

import coterie.celery  # noqa: F401
from tests.support.processes.nodes import pause_process


def create(home: Path, name: str = "", **options: object) -> Celery:
    """Return the application. Each `name` has queues and workers of its own."""
    app = Celery("shop", broker=f"coterie:///{name}", backend=os.environ.get("SHOP_BACKEND", f"file://{home}"), set_as_current=False)
    app.conf.update(
        worker_pool_start_method=os.environ.get("SHOP_START_METHOD", "fork"),
        worker_proc_alive_timeout=60,
        accept_content=["json", "pickle"],
        broker_transport_options=options,
        broker_connection_retry_on_startup=True,
        task_queues=[Queue("celery"), Queue("orders", Exchange("events", "topic"), "order.*"), Broadcast("everybody")],
    )

    def write(what: object) -> None:
        with (home / f"{name}.notes").open("a") as notes:
            notes.write(json.dumps(what) + "\n")

    @app.task(name="note", shared=False, ignore_result=True)
    def note(what):
        write(what)

    @app.task(name="tracked", shared=False, track_started=True)
    def tracked(what, seconds=0):
        time.sleep(seconds)
        write(what)

    @app.task(name="doze", shared=False, ignore_result=True)
    def doze(*_):
        """Note the seconds until the soft time limit."""
        began = time.monotonic()
        try:
            time.sleep(600)
        except SoftTimeLimitExceeded:
            write(time.monotonic() - began)

    @app.task(name="measure", shared=False)
    def measure(data):
        return len(data)

    @app.task(name="hold", shared=False, bind=True, acks_late=True, ignore_result=True)
    def hold(self, what):
        """Run until the file `what` exists."""
        write([what, self.request.delivery_info["redelivered"]])
        while not (home / what).exists():
            time.sleep(0.01)

    @app.task(name="again", shared=False, bind=True, acks_late=True, ignore_result=True)
    def again(self, what):
        write([what, self.request.retries, self.request.delivery_info["redelivered"]])
        if not self.request.retries:
            raise self.retry(countdown=0)
        if not self.request.delivery_info["redelivered"]:
            raise Reject(requeue=True)

    @app.task(name="errback", shared=False, ignore_result=True)
    def errback(request, error, traceback):
        write(["errback", request.id, type(error).__name__])

    return app


def freeze(task, **_):
    """Pause the process that a header names, between a task's acknowledgement and its start."""
    if pid := task.request.get("freezes"):
        pause_process(pid)


if "SHOP" in os.environ:  # in a worker
    signals.task_prerun.connect(freeze)
    app = create(Path.cwd(), os.environ["SHOP"], **json.loads(os.environ["SHOP_OPTIONS"]))
    app.set_current()

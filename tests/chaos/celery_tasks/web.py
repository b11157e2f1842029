"""The process of a host that sends Celery's tasks, as a web server would. It also answers the campaign's requests."""

from __future__ import annotations

import itertools
import os
import random
import threading
import time
import traceback
from typing import Any, Final

from celery import chord
from kombu.exceptions import OperationalError

from coterie import Cluster
from coterie.celery import process
from tests.chaos.celery_tasks.app import app, collect, note, work
from tests.chaos.node import ChaosWorker
from tests.support.processes.worker import main

LONGEST_COUNTDOWN: Final = 25.0  # seconds; a message with more than 10 first waits in the cluster


class Sender(threading.Thread):
    """Sends `rate` tasks in a second. About a third are in chords, and a tenth have a countdown."""

    def __init__(self, seed: str, rate: float) -> None:
        super().__init__(daemon=True)
        self.rng = random.Random(seed)
        self.rate = rate
        self.labels = (f"{os.getpid()}-{number}" for number in itertools.count())
        self.stopping = threading.Event()

    def run(self) -> None:
        due = time.monotonic()
        while not self.stopping.wait(max(0.0, due - time.monotonic())):
            began = time.monotonic()
            labels: list[str] = []
            try:
                self.draw(labels).apply_async()
            except OperationalError:
                pass  # the cluster may have some of these tasks
            except Exception:  # noqa: BLE001 - the check reports it
                note("unexpected", labels[-1], traceback.format_exc())
            else:
                for label in labels:
                    note("accepted", label)
            due = began + len(labels) / self.rate

    def draw(self, labels: list[str]) -> Any:
        """Return the signature of a task or a chord, and add its tasks to `labels`."""
        if self.rng.random() < 0.93:
            return self.draw_task(labels)
        header = [self.draw_task(labels) for _ in range(self.rng.randint(2, 10))]
        callback = next(self.labels)
        note("sending", callback, 0.0, labels)
        labels.append(callback)
        return chord(header, collect.s().set(task_id=callback))

    def draw_task(self, labels: list[str]) -> Any:
        label = next(self.labels)
        seconds = self.rng.uniform(0.0, 2.0 if self.rng.random() < 0.02 else 0.1)
        countdown = self.rng.uniform(0.1, LONGEST_COUNTDOWN) if self.rng.random() < 0.1 else 0.0
        note("sending", label, countdown)
        labels.append(label)
        return work.s(seconds).set(task_id=label, countdown=countdown or None)


class Web(ChaosWorker):
    sender: Sender | None = None

    def do_send_begin(self, seed: str, rate: float) -> Any:
        self.service = Cluster(self.config).start()
        process.use(self.service)
        self.sender = Sender(seed, rate)
        self.sender.start()
        return True

    def do_send_end(self) -> Any:
        assert self.sender is not None
        self.sender.stopping.set()
        self.sender.join()
        return True

    def do_messages(self, states: list[str]) -> Any:
        return process.cluster().queue("celery:celery").length(*states)

    def do_results(self, labels: list[str]) -> Any:
        """Return the result of each task, or its state unless that is SUCCESS."""
        results = map(app.AsyncResult, labels)
        return {each.id: each.result if each.successful() else each.state for each in results}


if __name__ == "__main__":
    main(Web)

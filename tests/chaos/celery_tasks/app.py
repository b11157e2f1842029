"""The Celery application of the campaign, and the notes that all its processes append to one file.

Each note is a line of JSON in one unbuffered write, so it survives SIGKILL. Times are from CLOCK_MONOTONIC, which all processes share.
The id of a task is its label. A worker is named by its process group, which includes the children of its pool.
"""

from __future__ import annotations

import json
import logging
import os
import time
from pathlib import Path
from typing import Any, Final

from celery import Celery, signals

from coterie import Cluster, Config
from coterie.celery import process
from coterie.state.tasks.commands import EndAttempt, Outcome
from coterie.taskqueue.tasks.queues.receiver import Receiver
from tests.chaos.celery_tasks.checks import NOTES, result_of

SETTINGS: Final = "CHAOS_SETTINGS"  # the variable with a worker's `Config` as JSON

app = Celery("chaos", broker="coterie://", backend="coterie://")
app.conf.update(task_acks_late=True, broker_connection_retry_on_startup=True)
app.set_default()  # for all threads


def note(kind: str, label: str, *more: object) -> None:
    line = json.dumps([kind, label, time.monotonic(), os.getpgrp(), *more]) + "\n"
    with Path(process.cluster().config.data_dir).with_name(NOTES).open("ab", buffering=0) as notes:
        notes.write(line.encode())


@app.task(name="work", bind=True)
def work(self: Any, seconds: float) -> str:
    note("started", self.request.id)
    time.sleep(seconds)
    return result_of(self.request.id)


@app.task(name="collect", bind=True)
def collect(self: Any, results: list[str]) -> str:
    note("started", self.request.id, results)
    return result_of(self.request.id)


@signals.task_postrun.connect
def note_end(task_id: str, **_: object) -> None:
    """Celery has stored the result and continued the chord. Only the acknowledgement is left."""
    note("ended", task_id)


def note_commits() -> None:
    """Note each acknowledgement that the cluster confirms. No public call shows that, because `ack` doesn't wait."""
    answered = Receiver._answered

    def noting(self: Receiver, command: Any, answer: bytes | BaseException) -> None:
        if isinstance(command, EndAttempt) and command.outcome is Outcome.SUCCEEDED and isinstance(answer, bytes):
            note("committed", command.id.partition(".")[0])  # the id of a message begins with that of its task
        answered(self, command, answer)

    Receiver._answered = noting


if SETTINGS in os.environ:
    process.use(Cluster(Config(**json.loads(os.environ[SETTINGS]))))
    note_commits()
    logging.getLogger("coterie").setLevel(logging.INFO)  # the node may log through this process

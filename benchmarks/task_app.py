"""The application of `benchmarks.tasks`: one function, as a task of the system that the environment names.

It is a module of its own, because the workers of Celery and Dramatiq import their tasks by name.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from typing import Any

VARIABLE = "BENCHMARK_TASKS"  # JSON: system, starts (a file), and either redis (an address) or config
THREADS = 8
CHILDREN = 2  # of each worker, in the systems that have some

settings = json.loads(os.environ.get(VARIABLE, "{}"))
app: Any = None
enqueue: Callable[..., object]


def work(label: str, sent: float, seconds: float) -> None:
    """Note the start in a file that all workers share."""
    file = os.open(settings["starts"], os.O_WRONLY | os.O_APPEND)
    os.write(file, f"{label} {sent} {time.monotonic()} {os.getpid()}\n".encode())
    os.close(file)
    if seconds:
        time.sleep(seconds)


if settings.get("system") in ("celery", "celery-prefork", "celery-coterie"):
    import celery

    broker = f"redis://{settings['redis']}"
    if settings["system"] == "celery-coterie":
        import coterie.celery.process

        coterie.celery.process.use(coterie.Cluster(**settings["config"]))
        broker = "coterie://"
    app = celery.Celery("benchmark", broker=broker)
    app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True, task_ignore_result=True, broker_pool_limit=32)
    enqueue = app.task(work, name="work").delay
elif settings.get("system") == "dramatiq":
    import dramatiq
    import dramatiq.brokers.redis

    dramatiq.set_broker(dramatiq.brokers.redis.RedisBroker(url=f"redis://{settings['redis']}"))
    enqueue = dramatiq.actor(work).send
elif settings.get("system") == "coterie":
    import coterie

    app = coterie.Cluster(**settings["config"])
    enqueue = app.task(work, name="work", concurrency=THREADS).enqueue
elif settings.get("system") == "coterie-children":
    import coterie

    app = coterie.Cluster(**settings["config"], processes=CHILDREN)
    enqueue = app.task(work, name="work", process=True).enqueue

if __name__ == "__main__":
    with app:
        sys.stdin.read()

"""coterie as Celery's broker and result backend.

    broker_url = "coterie://"
    result_backend = "coterie://"

These settings are enough, because `coterie.entry_points` imports this package for them. Nothing starts before the first use.
To give Celery a cluster object of your own, call `coterie.celery.process.use`.
"""

from __future__ import annotations

import importlib
import sys
from typing import Any, Final

from celery import canvas, signals

from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.host_process.patches import patching
from coterie.entry_points import limits_url  # noqa: F401 - registers the URL
from coterie.entry_points.celery_urls import first_url, names_coterie

# Each forked child would otherwise import these for its first task. The adapter's own modules wait, since they hook into workers.
_PRELOADED: Final = (
    "coterie.cluster",
    "coterie.broadcasts",
    "coterie.maps",
    "coterie.queues",
    "coterie.stores",
    "coterie.sdk.link.reference",
    "coterie.sdk.link.remote",
)

with patching("celery.BACKEND_ALIASES", "Celery doesn't know the result backend coterie://"):
    from celery.app.backends import BACKEND_ALIASES

    BACKEND_ALIASES["coterie"] = "coterie.celery.backend:Backend"
    if str(BACKEND_ALIASES.get("rpc")).startswith("celery."):  # an application may have registered its own
        BACKEND_ALIASES["rpc"] = "coterie.celery:_for_rpc"


def _for_rpc(app: Any, url: str | None = None, **more: Any) -> Any:
    """Return the backend for `rpc://`, which is ours if the broker is."""
    if names_coterie(broker := app.conf.broker_write_url):
        from coterie.celery.rpc import replies

        return replies(app, first_url(broker), **more)
    from celery.backends.rpc import RPCBackend

    return RPCBackend(app=app, url=url, **more)


def _apply_tasks(group: Any, tasks: Any, producer: Any = None, app: Any = None, *more: Any, **options: Any) -> Any:
    """Send the tasks of a group with shared commits. Celery has no hook for its end."""
    app = app or group.app
    if not names_coterie(app.conf.broker_write_url):
        return _one_by_one(group, tasks, producer, app, *more, **options)
    from coterie.celery.batches import send_group

    with app.producer_or_acquire(producer) as acquired:
        return iter(send_group(lambda: _one_by_one(group, tasks, acquired, app, *more, **options), acquired))


with patching("celery.group._apply_tasks", "each task of a group waits for a commit of its own"):
    _one_by_one = canvas.group._apply_tasks
    canvas.group._apply_tasks = _apply_tasks


def _worker_starts(sender: Any, **_: Any) -> None:
    may_be_fixture = "celery.contrib.testing.worker" in sys.modules and "coterie.django.isolation" in sys.modules
    if may_be_fixture and (names_coterie(sender.app.conf.broker_read_url) or names_coterie(sender.app.conf.result_backend)):
        from coterie.celery.embedded import WORKERS

        WORKERS.starts(sender)


signals.worker_init.connect(_worker_starts)

with IMPORTING:
    for _name in _PRELOADED:
        importlib.import_module(_name)

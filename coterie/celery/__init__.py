"""coterie as Celery's broker and result backend.

    broker_url = "coterie://"
    result_backend = "coterie://"

Importing this package makes both names known. `coterie.django` and the `celery` command import it. Nothing starts before the first use.
To give Celery a cluster object of your own, call `coterie.celery.process.use`.
"""

from __future__ import annotations

from typing import Any

from celery import signals
from kombu.utils.functional import maybe_list

from coterie.actors.runtime.patches import patching

with patching("kombu.TRANSPORT_ALIASES", "Celery doesn't know the broker coterie://"):
    from kombu.transport import TRANSPORT_ALIASES

    TRANSPORT_ALIASES["coterie"] = "coterie.celery.transport:Transport"  # kombu has no entry point for transports

with patching("celery.BACKEND_ALIASES", "Celery doesn't know the result backend coterie://"):
    from celery.app.backends import BACKEND_ALIASES

    BACKEND_ALIASES["coterie"] = "coterie.celery.backend:Backend"
    if str(BACKEND_ALIASES.get("rpc")).startswith("celery."):  # an application may have registered its own
        BACKEND_ALIASES["rpc"] = "coterie.celery:_for_rpc"


def _for_rpc(app: Any, url: str | None = None, **more: Any) -> Any:
    """Return the backend for `rpc://`, which is ours if the broker is."""
    broker = str(next(iter(maybe_list(app.conf.broker_write_url) or ()), "")).partition(";")[0]
    if broker.startswith("coterie://"):
        from coterie.celery.rpc import replies  # only here, because it loads most of coterie

        return replies(app, broker, **more)
    from celery.backends.rpc import RPCBackend

    return RPCBackend(app=app, url=url, **more)


def _beat_starts(sender: Any, **_: Any) -> None:
    if setting := sender.app.conf.get("coterie_beat"):
        from coterie.celery.beat import run_one  # only here, because every `celery` command imports this package

        run_one(sender, setting)


signals.beat_init.connect(_beat_starts)

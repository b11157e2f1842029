"""coterie as Celery's broker and result backend.

    broker_url = "coterie://"
    result_backend = "coterie://"

Importing this package makes both names known. `coterie.django` and the `celery` command import it. Nothing starts before the first use.
"""

from __future__ import annotations

from celery.app.backends import BACKEND_ALIASES
from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["coterie"] = "coterie.celery.transport:Transport"  # kombu has no entry point for transports
BACKEND_ALIASES["coterie"] = "coterie.celery.backend:Backend"

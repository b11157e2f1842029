"""The cluster of this process, and the settings of both broker and backend."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import pykka
from celery.exceptions import ImproperlyConfigured

from coterie.actors.errors import DiskFull, Indeterminate, NoQuorum, Overloaded, SessionExpired, Unreachable
from coterie.actors.runtime import arguments
from coterie.adapters import cluster as cluster
from coterie.adapters import use as use
from coterie.transport.escaping import escaping_logger

escaping_logger("coterie.celery")  # for all modules of the adapter. Each one that logs runs after this one

# The errors that may pass, so that Celery should try again.
UNAVAILABLE: Final = (NoQuorum, Indeterminate, Unreachable, Overloaded, DiskFull, SessionExpired, pykka.ActorDeadError)
LARGEST_SIZE: Final = 16 << 20


def namespace(virtual_host: str | None, options: Mapping[str, Any]) -> str:
    """Return the prefix that keeps applications in one cluster apart, or "".

    It is `name/` for the URL `coterie:///name`. Redis's option `global_keyprefix` has the same effect.
    """
    parts = [(virtual_host or "").strip("/"), options.get("global_keyprefix")]
    return "".join(f"{part}/" for part in parts if part)


def max_size(options: Mapping[str, Any]) -> int:
    """Return the option `max_size` in bytes. Raises ImproperlyConfigured."""
    given = options.get("max_size", LARGEST_SIZE)
    try:
        size = arguments.size(given)
    except ValueError as error:
        raise ImproperlyConfigured(f"the transport option max_size={given!r:.80}: {error}") from None
    if not 0 < size <= LARGEST_SIZE:
        raise ImproperlyConfigured(f"the transport option max_size={given!r:.80}: give more than 0 bytes, and at most '16MiB'")
    return size

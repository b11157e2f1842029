"""Makes it harmless that a second worker sends a chord's callback again.

The messages get the same ids as the first time, so the cluster ignores them, until a minute after the first is acknowledged.
"""

from __future__ import annotations

import contextlib
import uuid
from collections import Counter
from typing import Final

from celery import canvas

from coterie.actors.host_process.contexts import BlockVariable
from coterie.actors.host_process.patches import patching, replace

_occasion: Final = BlockVariable[tuple[str, Counter[str]]]("occasion")
_random_id: Final = getattr(canvas, "uuid", uuid.uuid4)


def sent_once(occasion: str) -> contextlib.AbstractContextManager[None]:
    """Give the block's messages the same ids whenever it runs for `occasion`."""
    # Celery invents ids while it sends a canvas, and has no hook for that. With new ones, a nested chord would get half of its parts.
    with patching("celery.canvas.uuid", "a nested chord may not finish if a worker dies while it sends it"):
        replace(canvas, "uuid", _canvas_id)
    return _occasion.holding((occasion, Counter()))


def current_occasion() -> str:
    """Return the argument of the surrounding `sent_once`, or ""."""
    current = _occasion.get()
    return "" if current is None else current[0]


def repeatable_id(subject: str) -> uuid.UUID | None:
    """Return the next id for a subject, or None outside `sent_once`."""
    if (current := _occasion.get()) is None:
        return None
    occasion, used = current
    used[subject] += 1
    return uuid.uuid5(uuid.NAMESPACE_OID, ascii((occasion, subject, used[subject])))


def _canvas_id() -> str:
    return str(repeatable_id("canvas") or _random_id())

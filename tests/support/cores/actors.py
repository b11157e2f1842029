"""Access to the actor behind a reference, for state that no message returns."""

from __future__ import annotations

from typing import Any


def actor_of(ref: Any) -> Any:
    """Return the actor behind a reference. pykka has no public way."""
    return getattr(ref, "link", ref)._actor_weakref()

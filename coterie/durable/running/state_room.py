"""Decides how large a state may become, and when it is full. Pure code.

Begun work may use a margin, so that an order is recorded after its charge. A state in that margin lets no new work begin.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from coterie.state.durable.messages import MAX_DATA, MAX_GROWN_STATE

MARGIN: Final = 64 << 10  # A call that has begun a step or an ask may exceed the state's usual limit by this many bytes.


class WorkPhase(Enum):
    """Whether the current call may make steps and asks. Its first one decides."""

    NONE = auto()  # The call has made no step or ask yet.
    BEGUN = auto()  # The call may make steps and asks, and its state may use the margin.
    # The call's first step or ask has raised `StateFull`, and so do all later ones. If a later one could begin, the limit would no longer
    # apply to a retry, which would miss the first error and take another branch.
    REFUSED = auto()


def ceiling_for(size: int) -> int:
    """Return the bytes up to which begun work may enlarge a state of this size.

    Only a deploy takes a state past the first margin. Its actor keeps working, up to the most that the cluster stores.
    """
    return MAX_DATA + MARGIN if size <= MAX_DATA + MARGIN else MAX_GROWN_STATE


def limit_for(size: int) -> int:
    """Return the bytes above which a state of this size is full."""
    return ceiling_for(size) - MARGIN

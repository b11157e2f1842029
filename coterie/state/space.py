"""Names the data that takes the most space, for the messages about full disks.

The sizes are those that the limits count. The names include no keys, because the role `read` sees them.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from coterie.state.state import SharedState

NAMED: Final = 3
LEAST: Final = 1 << 10  # Data with fewer bytes is not worth naming.

Use = tuple[int, str]  # A use of space has its bytes and its description.


def largest_uses(state: SharedState) -> list[Use]:
    return heapq.nlargest(NAMED, _uses(state))


def _uses(state: SharedState) -> Iterator[Use]:
    yield state.tasks.open_bytes, "the backlog of tasks"
    yield state.tasks.result_bytes + state.tasks.failed_bytes, "finished tasks"
    yield state.stores.size, "the stores"
    yield state.maps.size, "the maps"
    for actor in state.actors.values():
        of_actor = f"of the actor {actor.name!r}"
        yield actor.history_bytes, f"the history {of_actor}"
        if (keys := state.actors.keyed.get(actor.name)) is None:
            yield actor.state_bytes or 0, f"the state {of_actor}"
            yield actor.mail_bytes, f"the mailbox {of_actor}"
        else:
            yield keys.rows.counters.row_bytes, f"the rows {of_actor}"
            yield keys.rows.counters.state_bytes, f"the states {of_actor}"
            yield keys.rows.counters.mail_bytes, f"the mailboxes {of_actor}"


def describe_largest(uses: Iterable[Use]) -> str:
    """Return a sentence about the largest of these, or ""."""
    named = [f"{what} ({_shown(size)})" for size, what in heapq.nlargest(NAMED, uses) if size >= LEAST]
    return f"The largest data: {', '.join(named)}" if named else ""


def _shown(size: int) -> str:
    return f"{size >> 10} KiB" if size < 1 << 20 else f"{size / (1 << 20):.1f} MiB"

"""The commands of stores. `commands` encodes them, and `table` applies them.

They need format 7 of the log, or 8 if they say so. A `budget` is in bytes, and a `ttl` in seconds.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

# These limits are part of the protocol, since nodes with other limits would give other results.
MAX_CONTENT: Final = 16 << 20  # bytes of a value or a part
MAX_PARTS: Final = 1 << 24  # that a group can expect for one reason; no budget holds more
GROUP_LOCK: Final = "coterie.group/"  # begins the name of the lock under which a process claims a group


class PutStored(NamedTuple):
    """Set a key of a store, and drop the oldest values if they exceed `budget`.

    It closes a group with this key. Returns Done, with revision 0 if the key has a final value.

    Attributes:
        final: Later puts leave this value as it is.
    """

    store: str
    key: str
    content: bytes
    budget: int
    ttl: float | None = None
    final: bool = False


class DeleteStored(NamedTuple):
    """Delete a value or a group. Returns Done, with revision 0 if there was none."""

    store: str
    key: str


class TouchStored(NamedTuple):
    """Give a value a new `ttl`, even a final one. Needs format 8.

    Returns Done, with revision 0 if the key has no value.
    """

    store: str
    key: str
    ttl: float | None


class IncrStored(NamedTuple):
    """Add 1 to a decimal number, or store 1. Returns Counted. Needs format 8."""

    store: str
    key: str
    budget: int


class ExpireStored(NamedTuple):
    """Like `ExpireMany`, for stores. It also frees some parts of a closed group.

    The leader proposes this. Each name of a store follows `entries.VALUES` or `entries.GROUPS`.
    """

    keys: list[tuple[str, str, int]]


class ExpectParts(NamedTuple):
    """Set how many parts a group needs. Returns like `AddPart`.

    Attributes:
        reason: The counts of different reasons add up. The group is incomplete until it has a count for the reason "".
        time: Milliseconds since the epoch, on the sender's clock. Only listings show it.
    """

    store: str
    key: str
    reason: str
    parts: int
    budget: int
    ttl: float | None = None
    time: int = 0


class AddPart(NamedTuple):
    """Add a part to a group, unless it has a part with this name.

    Returns Counted with the number of missing parts, or Done with revision 0 if the key has a value, as that of a closed group has.
    """

    store: str
    key: str
    part: str
    content: bytes
    budget: int
    ttl: float | None = None
    time: int = 0


StoreCommand = PutStored | DeleteStored | TouchStored | IncrStored | ExpireStored | ExpectParts | AddPart
STORE_OPS: Final[dict[str, type[Any]]] = {
    "put_stored": PutStored,
    "delete_stored": DeleteStored,
    "touch_stored": TouchStored,
    "incr_stored": IncrStored,
    "expire_stored": ExpireStored,
    "expect_parts": ExpectParts,
    "add_part": AddPart,
}

"""The commands of stores. `commands` encodes them, and `table` applies them.

A `budget` is in bytes, and a `ttl` in seconds. Formats before 15 ignore `source` and `accepted`, and take each budget as explicit.
`source` says where the budget comes from. `accepted` marks accepted work, which a store without a budget never refuses.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from coterie.proto.formats import FORMAT_7, FORMAT_8
from coterie.state.declarations import Effect, declare
from coterie.transport.tokens import Role

# These limits are part of the protocol, since nodes with other limits would give other results.
MAX_CONTENT: Final = 16 << 20  # bytes of a value or a part
MAX_PARTS: Final = 1 << 24  # that a group can expect for one reason; no budget holds more
GROUP_LOCK: Final = "coterie.group/"  # begins the name of the lock under which a process claims a group

# These are the values of `source`.
EXPLICIT: Final = 0  # The budget replaces that of the store.
DEFAULT: Final = 1  # The budget applies only to a store that has none yet.
UNSET: Final = 2  # The sender has no budget. It sends one only for earlier formats.
DOUBLED: Final = 3  # The budget is twice a `DEFAULT`, and lets the groups take twice that of the store.


@declare("put_stored", since=FORMAT_7, role=Role.OPERATE, effect=Effect.ADDS)
class PutStored(NamedTuple):
    """Set a key of a store, and drop the oldest values if they exceed its budget.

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
    source: int = EXPLICIT
    accepted: bool = False


@declare("delete_stored", since=FORMAT_7, role=Role.OPERATE, effect=Effect.FREES)
class DeleteStored(NamedTuple):
    """Delete a value or a group. Returns Done, with revision 0 if there was none."""

    store: str
    key: str


@declare("touch_stored", since=FORMAT_8, role=Role.OPERATE, effect=Effect.FREES)
class TouchStored(NamedTuple):
    """Give a value a new `ttl`, even a final one.

    Returns Done, with revision 0 if the key has no value.
    """

    store: str
    key: str
    ttl: float | None


@declare("incr_stored", since=FORMAT_8, role=Role.OPERATE, effect=Effect.ADDS)
class IncrStored(NamedTuple):
    """Add 1 to a decimal number, or store 1. Returns Counted."""

    store: str
    key: str
    budget: int
    source: int = EXPLICIT
    accepted: bool = False


@declare("expire_stored", since=FORMAT_7, role=Role.NODE, effect=Effect.MAINTAINS)
class ExpireStored(NamedTuple):
    """Like `ExpireMany`, for stores. It also frees some parts of a closed group.

    The leader proposes this. Each name of a store follows `entries.VALUES` or `entries.GROUPS`.
    """

    keys: list[tuple[str, str, int]]


@declare("expect_parts", since=FORMAT_7, role=Role.OPERATE, effect=Effect.ADDS)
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
    source: int = EXPLICIT
    accepted: bool = False


@declare("add_part", since=FORMAT_7, role=Role.OPERATE, effect=Effect.ADDS)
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
    source: int = EXPLICIT
    accepted: bool = False

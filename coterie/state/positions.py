"""The positions of functions with `each="cluster"`.

Such a function has a lock and a map of the same name. Only the holder of the lock moves the positions in the map.
They are ordinary keys, so snapshots, backups and watches need nothing new.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from coterie.proto.client_names import is_client
from coterie.proto.packing import pack
from coterie.state.codec import encode
from coterie.state.commands import NOTHING, Done, MovePositions, PutKey, Result, Taken
from coterie.state.locks import LockTable
from coterie.state.maps import MapTable
from coterie.state.messages import StateBatch, StateCommand, random_id

PREFIX: Final = "coterie.on/"  # of the lock and the map, before the function's name
# The keys of the map. Each value is a decimal number.
NEXT: Final = "next:"  # before a topic: its next record. A topic without a key begins at 1
BEGUN: Final = "begun"  # present once the first positions are complete
TOKEN: Final = "token"
TOPICS: Final = "topics:"  # before the pattern, so that nodes without the function know which records to keep
STUCK: Final = "stuck:"  # Before a topic, this key names its latest record that has failed so often that publishers don't wait for it.
# This key is present while the position holds its records without a process. Positions of 0.11.0 and forgotten ones lack it.
HOLDS: Final = "holds"
MAX_MOVED: Final = 2000  # topics in one command


def move(maps: MapTable, locks: LockTable, command: MovePositions, index: int) -> Result:
    """Apply a `MovePositions`."""
    name, token, positions, last, sender = command

    def stored(key: str) -> int:
        entry = maps.entry(name, key)
        return number(entry.value if entry is not None else None)

    def store(key: str, value: int) -> None:
        if value != stored(key):
            maps.put(PutKey(name, key, b"%d" % value), index, limited=False)

    holder = locks.holder(name)
    if token:
        if holder is None or holder.token != token:
            return Taken(holder.node if holder is not None else "")
        store(TOKEN, token)
    elif stored(BEGUN):
        return NOTHING
    elif holder is not None and holder.node != sender and not is_client(holder.process):
        return Taken(holder.node)  # it has had the function longest, for example during a rolling upgrade
    for topic, seq in positions.items():
        before = stored(NEXT + topic)
        # Several nodes may propose a beginning at once. The earliest one misses no record.
        store(NEXT + topic, max(seq, before) if token else min(seq, before or seq))
    if last and not token:
        store(BEGUN, 1)
    return Done(index)


def number(value: bytes | None) -> int:
    """Return the number in a value of the map, or 0."""
    return int(value) if value is not None and value.isdigit() and len(value) < 20 else 0


def move_request(name: str, token: int, positions: Mapping[str, int], last: bool = True, sender: str = "") -> StateCommand:
    """Return the request for a `MovePositions`."""
    return StateBatch("batch", pack([encode(MovePositions(name, token, dict(positions), last, sender))]), session=random_id(8), number=1)

"""Names the rows that a node may lose, which are those of the actors' histories.

A damaged one stays in the file, where `coterie check` finds it. Each read that meets it reports the damage, and continues without it.
"""

from __future__ import annotations

import struct
from typing import Final

from coterie.proto.packing import pack

DISPENSABLE: Final = b"y"  # The keys of dispensable rows begin with this letter.
AFTER_DISPENSABLE: Final = b"z"
# A rule adds a draft again if it finds none, and would then count it twice. So a damaged one reads as empty.
REWRITTEN: Final = b"yd"
_PLACE: Final = struct.Struct(">QQ")


def stand_in(key: bytes) -> bytes:
    """Return a valid value for a snapshot, whose counts include the damaged row."""
    # These are the emptiest values that the tables in `history_tables` decode.
    if key.startswith(b"yi"):
        return pack(0)
    if key.startswith(b"yd"):
        return pack(["", 0, [], 0, [], [], [], 0, False])  # An open draft would claim a lost attempt.
    return pack([*_PLACE.unpack(key[-_PLACE.size :]), "", "", "unknown"])

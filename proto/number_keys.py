"""Names the map in which a cluster records the numbers of enums and named tuples.

The key of an owner, such as "actor order", has its numbers as JSON. A second key has the codes that an operator has last accepted.
"""

from __future__ import annotations

from typing import Final

MAP: Final = "coterie.numbers"
KINDS: Final = ("actor", "task", "topic", "map", "store")


def record_key(kind: str, name: str) -> str:
    return f"{kind} {name}"


def acceptance_key(kind: str, name: str) -> str:
    return f"accepted {kind} {name}"

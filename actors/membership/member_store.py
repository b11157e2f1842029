"""Stores this node's incarnation and the members' addresses in `members.json`.

Both only help after a restart: the incarnation saves a refutation, and the addresses help if no seed answers. So we treat a damaged file
like an empty one.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import attrs

from coterie.actors.disk.data_dir import write_durably

FORMAT: Final = 1


@attrs.define(frozen=True)
class StoredMembers:
    """The contents of `members.json`.

    Attributes:
        members: Pairs of (id, "host:port").
        problem: Why the file could not be read, or "".
    """

    incarnation: int = 0
    members: tuple[tuple[str, str], ...] = ()
    problem: str = ""


class MemberStore:
    def __init__(self, path: Path, node_id: str) -> None:
        self._path, self._node_id = path, node_id

    def load(self) -> StoredMembers:
        try:
            return self._parse(json.loads(self._path.read_bytes()))
        except FileNotFoundError:
            return StoredMembers()
        except (OSError, ValueError, KeyError, TypeError) as error:
            return StoredMembers(
                problem=f"{self._path} can't be used: {error or type(error).__name__}; this node starts without the stored members"
            )

    def save(self, incarnation: int, members: Sequence[tuple[str, str]]) -> None:
        """Replace the file. Raises OSError."""
        rows = [{"id": name, "addr": address} for name, address in members]
        document = {"format": FORMAT, "node_id": self._node_id, "incarnation": incarnation, "members": rows}
        write_durably(self._path, json.dumps(document, ensure_ascii=False, indent=1).encode() + b"\n")

    def _parse(self, document: dict[str, Any]) -> StoredMembers:
        if document["format"] != FORMAT or document["node_id"] != self._node_id:
            raise ValueError(f"it has format {document['format']} and belongs to node {document['node_id']!r}")
        incarnation = document["incarnation"]
        members = tuple((row["id"], row["addr"]) for row in document["members"])
        if not isinstance(incarnation, int) or not 0 <= incarnation < 0xFFFFFFFF:
            raise ValueError(f"the incarnation is {incarnation!r}")
        if not all(isinstance(part, str) for row in members for part in row):
            raise ValueError("a member's id or address is not a string")
        return StoredMembers(incarnation, members)

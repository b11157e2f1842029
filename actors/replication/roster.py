"""The list of members that go-cluster nodes replicate through the log."""

from __future__ import annotations

from collections.abc import Mapping

from coterie.proto.roster import RosterCommand, RosterRow, decode_document, encode_document, in_order


class Roster:
    """The cluster's members, as the log's AddNode and RemoveNode entries define them.

    The leader proposes these entries (`gocluster/quorum`).

    Args:
        document: The stored document. None if there is none, as in the data directories of early versions.

    Raises:
        WireError: The document is not valid.
    """

    __slots__ = ("_changed", "_rows")

    def __init__(self, document: bytes | None = None) -> None:
        self._rows: dict[str, RosterRow] = {}
        self.become(document)

    def become(self, document: bytes | None) -> None:
        """Replace the content with `document`. On WireError, nothing has changed."""
        rows = {row.id: row for row in decode_document(document)} if document is not None else {}
        self._rows.clear()
        self._rows.update(rows)
        self._changed = document is None  # Without a document, `take_changed` must return the empty roster, so that it is stored.

    @property
    def rows(self) -> Mapping[str, RosterRow]:
        """The rows by id."""
        return self._rows

    def sorted(self) -> list[RosterRow]:
        """The rows in the order of the document."""
        return in_order(self._rows.values())

    def apply(self, command: RosterCommand) -> None:
        row = command.row
        before = self._rows.get(row.id)
        if command.op == "add":
            self._rows[row.id] = row
            self._changed = self._changed or row != before
        elif before is not None:
            del self._rows[row.id]
            self._changed = True

    def document(self) -> bytes:
        return encode_document(self._rows.values())

    def take_changed(self) -> bytes | None:
        """Return the document if it has changed since the last call."""
        if not self._changed:
            return None
        self._changed = False
        return self.document()

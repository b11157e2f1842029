"""Exports the keys of a class page by page, for the command and for Python."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from typing import IO, Final, Protocol

from coterie.actors.errors import Overloaded, StorageError
from coterie.node.operations.actor_calls import Document
from coterie.node.operations.key_lines import write_line, write_rows
from coterie.state.durable.key_queries import MAX_PAGE
from coterie.state.durable.row_queries import PAGE_BYTES, PAGE_ROWS

ATTEMPTS: Final = 3  # The export makes this many attempts to read the rows of a key that keeps changing them.
_SWITCHES: Final = dict.fromkeys(("whole", "knowsRows", "knowsShown", "firstRows", "asLines"), "true")


class Get(Protocol):
    """Answers GET /actor-keys, /actor-key and /actor-rows for one class."""

    def __call__(self, route: str, /, **fields: str) -> Document: ...


class Export:
    """One pass through the keys.

    Attributes:
        waiting: The messages whose effects the lines so far lack.
        lost: How many of those lines have lost their state to damage.
        damaged: How many have lost rows.
        inconsistent: How many may disagree with their rows.
    """

    def __init__(self, get: Get) -> None:
        self._get = get
        self.waiting = 0
        self.lost = 0
        self.damaged = 0
        self.inconsistent = 0

    def pages(self, prefix: str) -> Iterator[list[bytes]]:
        """Yield the lines. Call `check` after the last ones."""
        after: str | None = ""
        while after is not None:
            page = self._get("actor-keys", prefix=prefix, after=after, limit=str(MAX_PAGE), **_SWITCHES)
            lines: list[bytes] = []
            for key in page["keys"]:
                if "line" in key:
                    lines.append(key["line"].encode())
                elif "rowCount" in key:
                    yield lines
                    lines = []
                    yield from self._with_rows(key)
                else:
                    lines += self._line(key)
            yield lines
            after = page["next"]

    def check(self) -> None:
        """Raise Overloaded if some key may disagree with its rows."""
        if self.inconsistent:
            cause = f"some keys ({self.inconsistent:,}) kept changing their rows, which may therefore disagree with their states"
            raise Overloaded(f'{cause}. Their lines have "inconsistent":true; pause the class (`coterie actors pause`), and export again')

    def _line(self, key: Document, is_consistent: bool = True) -> list[bytes]:
        """Count a key, and return its line if it has stored anything."""
        self.waiting += key["waiting"]
        self.lost += "lost" in key
        self.damaged += any(shelf["lost"] for shelf in key.get("rows", ()))
        self.inconsistent += not is_consistent
        is_stored = key["data"] is not None or key["timers"] or any(field in key for field in ("lost", "rows", "shown", "labels"))
        return [write_line(key, self._timers(key), is_consistent)] if is_stored else []

    def _with_rows(self, key: Document) -> Iterator[list[bytes]]:
        name = key["key"]
        # The key's line comes first, and counts the rows. So an import notices a file that is cut off.
        with tempfile.SpooledTemporaryFile(4 * PAGE_BYTES) as spool:
            for attempt in range(1, ATTEMPTS + 1):
                spool.seek(0)
                spool.truncate()
                if attempt > 1 or "rows" not in key:  # A page of keys includes the rows of small keys only.
                    key = self._get("actor-key", key=name, firstRows="true")
                # Rows with numbers come last, since appends don't disturb them.
                shelves = sorted(key.get("rows", ()), key=lambda shelf: shelf["ids"] == "int")
                checks = (is_same for shelf in shelves for is_same in self._copy(name, shelf, spool))
                # The last attempt copies all rows, even if they are inconsistent.
                if is_consistent := all(checks if attempt < ATTEMPTS else list(checks)):
                    break
            yield self._line(key, is_consistent)
            spool.seek(0)
            while lines := spool.readlines(PAGE_BYTES):
                yield lines

    def _copy(self, key: str, shelf: Document, spool: IO[bytes]) -> Iterator[bool]:
        """Write the rows of one name, and correct its count.

        Yields for each page whether it has the rows of the moment at which the state was read.
        """
        # The bound leaves out rows that are appended later.
        bounds = {} if shelf["last"] in (None, (1 << 63) - 1) else {"before": str(shelf["last"] + 1)}
        page = shelf
        count = 0
        while page.get("ids") == shelf["ids"]:
            try:
                spool.writelines(write_rows(key, shelf["name"], page["items"]))
                spool.flush()
            except OSError as error:
                raise StorageError(f"the temporary copy of the rows has failed: {error}; set TMPDIR to a directory with room") from None
            count += len(page["items"])
            if not page["more"]:
                break
            if page["next"] is not None:
                bounds["after"] = page["next"]
            page = self._get("actor-rows", key=key, rows=shelf["name"], limit=str(PAGE_ROWS), **bounds)
            yield page["edition"] == shelf["edition"]
        yield shelf["lost"] or count == shelf["count"]
        shelf["count"] = count

    def _timers(self, answer: Document) -> Iterator[Document]:
        key = answer["key"]
        yield from answer["timers"]
        while answer["nextTimer"] is not None:
            answer = self._get("actor-key", key=key, after=answer["nextTimer"])
            yield from answer["timers"]

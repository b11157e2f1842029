"""Encodes the ids and the values of one declaration of rows."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from coterie.actors.errors import InvalidRequest, PayloadTooLarge, UndecodablePayload, describe
from coterie.durable.encoding.failures import unstorable
from coterie.durable.encoding.state import StateCodec
from coterie.state.durable.messages import MAX_DATA
from coterie.state.durable.row_queries import RowRange
from coterie.state.durable.row_values import MAX_ROW_ID, Shelf
from coterie.state.durable.user_rows import TEXT, TOP, number_id, read_id
from coterie.transport.interruptions import raise_if_interrupted

NUMBERS: Final = range(-(1 << 63), 1 << 63)


class RowCodec:
    """Values follow the rules for states. Any thread may use it."""

    def __init__(self, name: str, is_text: bool, hint: object, migrate: Callable[[Any], object]) -> None:
        self.name = name
        self.is_text = is_text
        self.hint = hint
        self.place = f"rows({name})"  # The cluster records the numbers of the rows under this name.
        self._values = StateCodec(hint, "row", "Rows(migrate=…)")
        self._migrate = migrate
        self.glimpse = self._values.glimpse
        self.encode_unloaded = self._values.encode_unloaded

    def encode_id(self, given: object) -> bytes:
        """Raises InvalidRequest."""
        if self.is_text and isinstance(given, str):
            return TEXT + self._text(given)
        if self.is_text or not isinstance(given, int) or isinstance(given, bool):
            wanted = "str" if self.is_text else "int"
            raise _bad_id(
                f"the ids of the rows {self.name!r} have the type {wanted}, not {type(given).__name__}; convert it with {wanted}()"
            )
        if int(given) not in NUMBERS:
            raise _bad_id(f"an id of the rows {self.name!r} doesn't fit into 64 bits with a sign; use ids of the type str")
        return number_id(given)

    def _text(self, given: str) -> bytes:
        try:
            encoded = given.encode()
        except UnicodeEncodeError:
            raise _bad_id(f"an id of the rows {self.name!r} has a lone surrogate; give text that UTF-8 can encode") from None
        if len(encoded) > MAX_ROW_ID:
            text = f"an id of the rows {self.name!r} has {len(encoded):,} bytes in UTF-8, and the limit is {MAX_ROW_ID}; use a digest of it"
            raise unstorable(PayloadTooLarge(text))
        return encoded

    def range_of(self, after: object, before: object, reverse: bool) -> RowRange:
        low = b"" if after is None else self.encode_id(after) + b"\0"
        return RowRange(self.name, low, TOP if before is None else self.encode_id(before), reverse=bool(reverse))

    def encode(self, value: object) -> bytes:
        """Raises InvalidRequest or PayloadTooLarge."""
        try:
            data, _ = self._values.encode(value)
        except InvalidRequest as error:
            raise unstorable(InvalidRequest(f"the rows {self.name!r} can't store this value: {error}")) from None
        if len(data) > MAX_DATA:
            text = f"a row of {self.name!r} has {len(data):,} bytes, and the limit is {MAX_DATA:,}; divide it among several rows"
            raise unstorable(PayloadTooLarge(text))
        return data

    def load(self, row: bytes, data: bytes, only_reads: bool) -> Any:
        """Raises UndecodablePayload. See `StateCodec.load`."""
        try:
            return self._values.load(data, self._migrate, only_reads)
        except Exception as error:  # The application's `migrate` function can raise any error.
            raise_if_interrupted(error)
            cause = str(error) if isinstance(error, UndecodablePayload) else f"migrate has raised {describe(error)}"
            raise UndecodablePayload(f"the row {read_id(row)!r:.100} of {self.name!r} can't be read: {cause}") from error

    def copier(self, row: bytes, data: bytes) -> Callable[[], Any]:
        """Return a function that loads a new copy for each of many readers."""
        return self._values.copier(data) or partial(self.load, row, data, only_reads=True)


def _bad_id(text: str) -> Exception:
    return unstorable(InvalidRequest(text))


def why_unreadable(shelves: Mapping[str, Shelf], declared: Mapping[str, RowCodec]) -> str:
    """Return why a class would take some stored rows for absent, or ""."""
    for name, shelf in shelves.items():
        if shelf.is_damaged:
            return f"damage on a disk has destroyed some of the rows {name!r}; import or delete this key"
        if shelf.rows and name not in declared:
            return f"the key has the rows {name!r}, which its class lacks; declare them again, or after a rename pass name={name!r}"
        if shelf.rows and shelf.is_text != declared[name].is_text:
            return f"the stored rows {name!r} have ids of the type {'str' if shelf.is_text else 'int'}; declare them with that type"
    return ""

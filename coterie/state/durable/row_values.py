"""The values that describe the application's rows, and their changes."""

from __future__ import annotations

from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta

from coterie.state.durable.messages import Data, Name

MAX_ROW_ID: Final = 400  # The id of a row has at most this many bytes in UTF-8.
MAX_SHELVES: Final = 64  # A class can declare at most this many collections of rows.


class Shelf(NamedTuple):
    """The rows of one name in one key. See `user_rows`."""

    space: bytes
    is_text: bool = False  # This is true if the ids of the rows are strings, and false if they are numbers.
    last: int = 0  # The highest number that a row of this shelf has ever had as its id.
    rows: int = 0
    size: int = 0
    is_damaged: bool = False  # This is true if `coterie recover` has lost some of these rows, so the key must not run.
    edits: int = 0  # The number of changes other than appends. An export compares this number to know that its pages belong together.


class RowChanges(msgspec.Struct, array_like=True):
    """The changes of one `Shelf`."""

    name: Name
    is_text: bool
    # This maps the id of each changed row to its new value, or to None to delete the row.
    rows: dict[Annotated[bytes, Meta(max_length=MAX_ROW_ID + 1)], Data | None]
    last: Annotated[int, Meta(ge=0, le=(1 << 63) - 1)] = 0  # No numeric id among these changes is higher than this number.
    clears: bool = False  # If this is true, all earlier rows are removed before these changes apply.

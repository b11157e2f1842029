"""Converts between the rows of a key and the documents of operators' routes."""

from __future__ import annotations

import re

from coterie.actors.errors import InvalidRequest
from coterie.node.operations.actor_calls import Document
from coterie.proto.untrusted import encode_base64
from coterie.state.durable.row_queries import RowPage
from coterie.state.durable.row_values import MAX_ROW_ID, Shelf
from coterie.state.durable.user_rows import TEXT, number_id, read_id


def rows_document(name: str, shelf: Shelf, page: RowPage) -> Document:
    items = [{"id": read_id(row), "data": encode_base64(data)} for row, data in page.rows]
    has_more = page.more and (shelf.is_damaged or len(items) < shelf.rows)
    return {
        "name": name,
        "ids": "str" if shelf.is_text else "int",
        "count": shelf.rows,
        "bytes": shelf.size,
        "last": None if shelf.is_text else shelf.last,
        "lost": shelf.is_damaged,
        "edition": f"{shelf.space.hex()}-{shelf.edits}",
        "items": items,
        "more": has_more,
        # The id is sent as text, since JavaScript would round a large number.
        "next": str(items[-1]["id"]) if has_more and items else None,
    }


def bound_in(fields: Document, field: str, shelf: Shelf) -> bytes | None:
    """Return the id in a field of a query. The error doesn't quote it."""
    if (given := fields.get(field)) is None:
        return None
    if not shelf.is_text:
        if re.fullmatch(r"-?[0-9]{1,19}", str(given)) and -(1 << 63) <= int(given) < 1 << 63:
            return number_id(int(given))
        raise InvalidRequest(f"{field}: the ids of these rows are numbers; give a whole number of up to 64 bits")
    if isinstance(given, str) and len(encoded := given.encode(errors="replace")) <= MAX_ROW_ID and encoded.decode() == given:
        return TEXT + encoded
    raise InvalidRequest(f"{field}: the ids of these rows are text; give up to {MAX_ROW_ID} bytes of UTF-8")

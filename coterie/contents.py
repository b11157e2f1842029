"""Turns the values that the application publishes into the contents of records.

An application that publishes only bytes never imports the JSON libraries of `payloads`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from coterie.actors.errors import InvalidRequest
from coterie.actors.imports import IMPORTING


def to_bytes(value: Any) -> bytes:
    """Return the content of a record: bytes unchanged, everything else as JSON.

    Raises InvalidRequest.
    """
    if value.__class__ is bytes:
        content: bytes = value
        return content
    return _encoder()(value)


@functools.cache
def _encoder() -> Callable[[Any], bytes]:
    with IMPORTING:
        from coterie.payloads import encode
    return encode


def all_to_bytes(values: Any) -> list[bytes]:
    """Return the contents of several records.

    Raises:
        InvalidRequest: A value can't be encoded, or `values` is a single value, whose parts would otherwise become records.
    """
    one = isinstance(values, (bytes, bytearray, memoryview, str, Mapping)) or not isinstance(values, Iterable)
    if one or hasattr(values, "model_dump_json"):  # a pydantic model, which iterates over its fields
        raise InvalidRequest(f"data={values!r:.80}: give a list of records, or use publish for a single one")
    return [to_bytes(value) for value in values]

"""Encodes the values that the application publishes.

That happens in the sender's thread, so a node of any version gets only bytes.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from coterie.actors.errors import InvalidRequest
from coterie.actors.messages.fields import is_one_record
from coterie.actors.runtime.imports import IMPORTING
from coterie.actors.service.runners.functions import Functions


def to_bytes(value: Any, topic: str, functions: Functions) -> bytes:
    """Return the content of a record: bytes unchanged, everything else as JSON.

    Raises InvalidRequest.
    """
    if value.__class__ is bytes:
        content: bytes = value
        return content
    try:
        return _encoder()(value)
    except InvalidRequest:
        if not (readers := functions.receivers.types_for(str(topic))):
            raise
    from coterie.actors.service.payloads import encode_for

    return encode_for(value, readers)


@functools.cache
def _encoder() -> Callable[[Any], bytes]:
    with IMPORTING:
        from coterie.actors.service.payloads import encode
    return encode


def all_to_bytes(values: Any, topic: str, functions: Functions) -> list[bytes]:
    """Return the contents of several records.

    Raises:
        InvalidRequest: A value can't be encoded, or `values` is a single value, whose parts would otherwise become records.
    """
    if is_one_record(values):
        raise InvalidRequest(f"data={values!r:.80}: give a list of records, or use publish for a single one")
    records = list(values)
    if {bytes}.issuperset(map(type, records)):  # then msgspec is never imported
        return records
    return [to_bytes(record, topic, functions) for record in records]

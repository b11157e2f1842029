"""Lets a message for `on_receive` keep its time zones and its unset fields.

The data of a message has no tags, since 0.11.0 refuses them there. So these details travel in headers.
"""

from __future__ import annotations

import datetime as dt
import operator
import re
from collections.abc import Iterable
from functools import lru_cache, reduce
from types import GenericAlias
from typing import Any, Final

from coterie.actors.errors import InvalidRequest
from coterie.durable.encoding.codec import Encoded
from coterie.proto.record_batch import EXACT_HEADER, UNSET_HEADER
from coterie.sdk.payloads import COLLECTIONS
from coterie.sdk.payloads.exact import ExactCodec
from coterie.sdk.payloads.exact.tag_writer import zone_of
from coterie.sdk.payloads.shapes import has_fields
from coterie.sdk.payloads.shortcuts import is_plain
from coterie.sdk.payloads.unset import NONE_UNSET, unset_fields, warn_of_size
from coterie.sdk.payloads.writing import every_part
from coterie.state.durable.messages import MAX_DATA
from coterie.transport.interruptions import ignoring_errors

_TIME: Final = re.compile(rb":\d\d:\d\d")  # JSON without a match has no time, which saves a search through the value.


def as_sent(message: object, encoded: Encoded) -> Encoded:
    """Return the form in which a message travels, given that of `encode_message`."""
    if is_plain(message):
        return encoded
    details = {}
    if unset := unset_fields(message):
        details[UNSET_HEADER] = unset
    elif encoded.headers is None and any(has_fields(type(each)) for each in every_part(message)):
        # A dict names no class. Without the header, its instances would pass for plain data, which is not checked for renamed fields.
        details[UNSET_HEADER] = NONE_UNSET
    if _has_zone(message, encoded.data) and (exact := _exact_json(message)) not in (b"", encoded.data):
        details[EXACT_HEADER] = exact.decode()
    return with_details(encoded, details, f"a message of the type {type(message).__name__}") if details else encoded


def with_details(encoded: Encoded, details: dict[str, str], subject: str) -> Encoded:
    """Add each header that fits beside the data. A warning names `subject`."""
    room = MAX_DATA - len(encoded.data)
    for name, text in details.items():
        if (size := len(text.encode())) > room:
            warn_of_size(subject)
            continue
        room -= size
        encoded = Encoded(encoded.data, (encoded.headers or {}) | {name: text})
    return encoded


def _has_zone(message: object, data: bytes) -> bool:
    if _TIME.search(data) is None:
        return False
    return any(isinstance(each, (dt.datetime, dt.time)) and zone_of(each) is not None for each in every_part(message))


def _exact_json(message: object) -> bytes:
    """Return the JSON with tags, or b"" if no type of the message keeps its parts."""
    with ignoring_errors():  # The application's type can raise anything, and the data is known to be readable.
        if (codec := _codec(_type_of(message))) is not None:
            return codec.write(message, outlasts_code=False).data
    return b""


def _type_of(value: Any) -> Any:
    """Return the class of a value, and for a container also the types of its items."""
    cls = type(value)
    if cls is dict and value:
        return GenericAlias(dict, (_union_of(value), _union_of(value.values())))
    if cls in COLLECTIONS and value:
        return GenericAlias(cls, (_union_of(value), ...) if cls is tuple else (_union_of(value),))
    return cls


def _union_of(items: Iterable[object]) -> Any:
    return reduce(operator.or_, dict.fromkeys(map(_type_of, items)))


@lru_cache(maxsize=1024)
def _codec(hint: Any) -> ExactCodec | None:
    try:
        return ExactCodec(hint, "message")
    except InvalidRequest:  # No receiver can have this type, so it reads the message as another one.
        return None

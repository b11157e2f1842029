"""Lets a message for `on_receive` keep its time zones and its unset fields.

The data of a message has no tags, since 0.11.0 refuses them there. So a header carries the JSON with tags, as for a reply.
"""

from __future__ import annotations

import datetime as dt
import operator
import re
from collections.abc import Callable, Iterable
from functools import lru_cache, partial, reduce
from types import GenericAlias
from typing import Any, Final

from coterie.actors.errors import InvalidRequest
from coterie.durable.encoding.codec import Encoded
from coterie.proto.record_batch import EXACT_HEADER
from coterie.sdk.payloads import COLLECTIONS, renames
from coterie.sdk.payloads.exact import ExactCodec
from coterie.sdk.payloads.exact.tag_writer import zone_of
from coterie.sdk.payloads.shapes import has_fields, is_model
from coterie.sdk.payloads.shortcuts import is_plain
from coterie.sdk.payloads.unset import without_unset
from coterie.sdk.payloads.writing import every_part
from coterie.state.durable.messages import MAX_DATA
from coterie.transport.interruptions import ignoring_errors
from coterie.transport.logs import Log

_log: Final = Log("coterie.payloads")
_TIME: Final = re.compile(rb":\d\d:\d\d")  # JSON without a match has no time, which saves a search through the value.


def as_sent(message: object, whole: Encoded) -> Encoded:
    """Return the form in which a message travels, given that of `encode_message`."""
    data, headers = whole
    cls: type = type(message)
    if has_fields(cls):
        # The name of its class decides how an instance is read, so the data itself can do without the unset fields.
        if (codec := _codec(cls)) is not None:
            data = without_unset(codec.shape, _decoder(codec), message, data)
        needs_header = _has_zone(message, data)
    else:
        # Only the receiver knows the type of a container. It gets the whole data too, in case that type needs all fields.
        needs_header = not is_plain(message) and (_has_zone(message, data) or any(is_model(type(each)) for each in every_part(message)))
    if needs_header and (exact := _exact_json(message)) not in (b"", data):
        if len(data) + len(exact) <= MAX_DATA:
            headers = (headers or {}) | {EXACT_HEADER: exact.decode()}
        else:
            _warn_of_size(cls.__name__)
    return Encoded(data, headers)


def _has_zone(message: object, data: bytes) -> bool:
    if _TIME.search(data) is None:
        return False
    return any(isinstance(each, (dt.datetime, dt.time)) and zone_of(each) is not None for each in every_part(message))


def _exact_json(message: object) -> bytes:
    """Return the JSON with tags, or b"" if no type of the message keeps its parts."""
    with ignoring_errors():  # The application's type can raise anything, and the data is known to be readable.
        if (codec := _codec(_type_of(message))) is not None:
            return without_unset(codec.shape, _decoder(codec), message, codec.write(message, outlasts_code=False).data)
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


def _decoder(codec: ExactCodec) -> Callable[[bytes], object]:
    return partial(renames.read, codec.shape, codec.decode)


@lru_cache(maxsize=1024)
def _warn_of_size(name: str) -> None:
    _log.warning("a message of the type %s is too large for its time zones and unset fields, so it loses them; make it smaller", name)

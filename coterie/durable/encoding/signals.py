"""Encodes the value of a signal, and finds the types that a `wait_for` accepts."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple
from uuid import UUID

from coterie.actors.errors import InvalidRequest, PayloadTooLarge
from coterie.actors.messages.fields import as_id
from coterie.actors.replication.publish_checks import check_name
from coterie.durable.encoding.codec import Classes, encode_message
from coterie.proto.call_digests import call_digest
from coterie.sdk.payloads.meaning import meaning_of_value
from coterie.state.durable.messages import MAX_SIGNAL, label_in, ticket_of


def check_signal_name(name: str) -> str:
    return check_name("the name of a signal", name)


class EncodedSignal(NamedTuple):
    """See `SignalMessage`."""

    data: bytes = b""
    cls: str = ""
    digest: bytes = b""
    id: str = ""


def check_signal_id(given: object) -> str:
    return "" if isinstance(given, str) and not given else check_name("the id of a signal", as_id(given))


def encode_signal(name: str, value: object, signal_id: str | UUID = "") -> EncodedSignal:
    """Raises InvalidRequest or PayloadTooLarge."""
    check_signal_name(name)
    data, headers = encode_message(value)
    if data.strip() in (b"", b"null"):
        raise InvalidRequest(f"the signal {name!r} has no value, but wait_for returns None after its timeout; send a value such as True")
    if len(data) > MAX_SIGNAL:
        raise PayloadTooLarge(
            f"the signal {name!r} has {len(data):,} bytes, and the limit is {MAX_SIGNAL:,}; keep large data in a database, and send its id"
        )
    return EncodedSignal(data, label_in(headers), call_digest(meaning_of_value(value, data)), check_signal_id(signal_id))


def ticket_for(verb: str, actor: str, key: str, message_id: str | UUID | None) -> bytes:
    """Return the ticket of the message to cancel or to signal. Raises InvalidRequest."""
    if message_id is None:
        example = "cancel(message_id='order-7')" if verb == "cancel" else "signal('approval', True, message_id='order-7')"
        raise InvalidRequest(f"{verb} has no message_id; pass the one with which the message was sent, as in {example}")
    return ticket_of(actor, check_name("message_id", as_id(message_id)), key)


def values_of(name: str, hint: object) -> Classes:
    """Return the types of a signal. Raises InvalidRequest."""
    try:
        try:
            values = _values_for(hint)
        except TypeError:  # A hint that is not hashable can't be cached.
            values = Classes(hint, "wait_for")
        values.check_replies()
    except InvalidRequest as error:
        raise InvalidRequest(f"the wait_for {name!r} has a type that no signal could fit: {error}") from None
    return values


@lru_cache(maxsize=1024)
def _values_for(hint: object) -> Classes:
    return Classes(hint, "wait_for")

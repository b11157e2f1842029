"""Checks the names and messages of broadcasts, for cluster objects and actors."""

from __future__ import annotations

from coterie.actors.errors import InvalidRequest, PayloadTooLarge
from coterie.actors.runtime.arguments import plain
from coterie.mesh.broadcasts.messages import MAX_MESSAGE, RESERVED
from coterie.proto.record_batch import MAX_NAME
from coterie.sdk.payloads import encode


def encode_broadcast(message: object) -> bytes:
    data = encode(message)
    if len(data) > MAX_MESSAGE:
        raise PayloadTooLarge(f"the message has {len(data)} bytes, and the limit is {MAX_MESSAGE}; send a key instead of the data")
    return data


def check_broadcast_name(name: object) -> str:
    text = plain(name)
    if not isinstance(text, str) or not text.isprintable() or not 1 <= len(text.encode()) <= MAX_NAME:
        raise InvalidRequest(f"name={name!r:.80}: give printable text with 1 to {MAX_NAME} bytes of UTF-8")
    if "*" in text:
        raise InvalidRequest(f"name={text!r:.80}: broadcasts have no patterns; listen to each name, or use a topic")
    if text.startswith(RESERVED):
        raise InvalidRequest(f"name={text!r:.80}: names that begin with {RESERVED!r} are reserved; choose another one")
    return text

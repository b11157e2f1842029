"""Encodes the values that the application publishes.

That happens in the sender's thread, so a node of any version gets only bytes, and the name of their class.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable
from typing import Any

import attrs

from coterie.actors.errors import InvalidRequest, PayloadTooLarge
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.messages import Publish, PublishMany
from coterie.actors.messages.fields import is_one_record
from coterie.sdk.record_ids import with_digest
from coterie.sdk.shared.number_checks import UNNUMBERED, Numbers
from coterie.service.functions import Functions


def encode_value(value: Any, topic: str, functions: Functions) -> tuple[bytes, str]:
    """Return the content of a record, and the name of its class or "".

    Bytes stay unchanged, and everything else becomes JSON. Raises InvalidRequest.
    """
    cls: object = type(value)
    if cls is bytes:
        return value, ""
    encode, name = _for_class(cls)
    if not isinstance(name, str):
        name = name(value)
    try:
        return encode(value), name
    except InvalidRequest:
        if not (readers := functions.receivers.types_for(str(topic))):
            raise
    from coterie.sdk.payloads import encode_for

    return encode_for(value, readers), name


def encode_publish(message: Publish, functions: Functions) -> Publish:
    """Return a copy with bytes as its data. Raises InvalidRequest."""
    data, name = encode_value(message.data, message.topic, functions)
    headers = message.headers if message.message_id is None else with_digest(message.headers, message.data, data)
    name = name or message.class_name
    fields = message.topic, data, message.acks, message.message_id, headers, message.timeout, name
    return Publish(*fields, accepted=message.accepted, uses_reserve=message.uses_reserve)


def encode_many(message: PublishMany, functions: Functions) -> PublishMany:
    """Return a copy with bytes as its records.

    Raises:
        InvalidRequest: A value can't be encoded, or the data is a single value, whose parts would otherwise become records.
    """
    values = message.data
    if is_one_record(values):
        raise InvalidRequest(f"data={values!r:.80}: give a list of records, or use publish for a single one")
    classes: set[object] = set(map(type, values))
    if classes <= {bytes}:  # then msgspec is never imported
        return attrs.evolve(message)
    if len(classes) == 1:
        encode, name = _for_class(classes.pop())
        with contextlib.suppress(InvalidRequest):  # the readers of the topic may still take the value
            names = (name,) if isinstance(name, str) else tuple(map(name, values))
            return attrs.evolve(message, data=list(map(encode, values)), class_names=names)
    data, names = zip(*[encode_value(value, message.topic, functions) for value in values], strict=True)
    return attrs.evolve(message, data=data, class_names=names)


def is_doubtful(message: Publish | PublishMany, max_payload: int) -> bool:
    """Return whether a node is likely to refuse an encoded publish for good.

    Only the node can decide, since its `max_payload` may differ from that of this process.
    """
    with IMPORTING:
        from coterie.actors.replication.publish_checks import check_acks, check_records, check_topic, enriched

    try:
        check_topic(message.topic)
        check_acks(message.acks)
        if isinstance(message, Publish):
            return enriched(message, message.data)[1] > max_payload
        check_records(message.topic, list(message.data), max_payload, max_payload)
    except InvalidRequest, PayloadTooLarge:
        return True
    return False


def numbers_of_record(topic: object, value: object) -> Numbers:
    """Return the numbers that a publisher must check before it sends a value."""
    cls: object = type(value)
    find = None if cls is bytes else _numbering_finder(cls)
    return Numbers("topic", topic, "" if find is None else find(value)) if isinstance(topic, str) else UNNUMBERED


def numbers_of_records(topic: object, values: Iterable[object]) -> Numbers:
    """Like `numbers_of_record`, for the values of a `PublishMany`."""
    listed = list(values)
    return numbers_of_record(topic, b"" if set(map(type, listed)) <= {bytes} else listed)


@functools.lru_cache(maxsize=4096)
def _numbering_finder(cls: type) -> Callable[[object], str] | None:
    """Return None if no value of a class has numbers."""
    with IMPORTING:
        from coterie.sdk.payloads import COLLECTIONS
        from coterie.sdk.payloads.numbering import BY_CLASS, numbering_at, numbering_of_value
    return numbering_of_value if cls in COLLECTIONS or numbering_at(BY_CLASS, cls) else None


@functools.lru_cache(maxsize=4096)
def _for_class(cls: type) -> tuple[Callable[[object], bytes], str | Callable[[object], str]]:
    """Return the encoder, and the name or a function that finds it in a value."""
    with IMPORTING:
        from coterie.sdk.payloads import COLLECTIONS, class_name, encoder_of_class, name_of
    return encoder_of_class(cls), name_of if cls in COLLECTIONS else class_name(cls)

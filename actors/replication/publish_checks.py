"""Checks the fields of a publish or a command.

Each error contains the field, its value and what is valid.
"""

from __future__ import annotations

from typing import Any, Final

from coterie.actors.errors import (
    InvalidRequest,
    PayloadTooLarge,
)
from coterie.actors.messages import Acks, Apply, Publish
from coterie.actors.runtime.durations import LONGEST
from coterie.proto.command import CHANNELS, MAX_NUMBER
from coterie.proto.errors import brief
from coterie.proto.record_batch import DIGEST_HEADER, MAX_NAME, MAX_RECORDS, Record, visible

MAX_HEADERS: Final = 64


def record_size(record: Record) -> int:
    """Return a record's size as the queue counts it: data, message id and headers."""
    if record.__class__ is bytes:
        return len(record)
    data, message_id, headers = record
    size = len(data) + (len(message_id) if message_id else 0)
    for key in headers or ():
        size += len(key) + len(headers[key])
    return size


def check_topic(topic: Any) -> str:
    """Check that a topic has 1 to 255 bytes of UTF-8 and is not reserved."""
    if topic in CHANNELS:
        raise InvalidRequest(f"topic={topic!r}: this topic is reserved for commands; use another topic, or Apply for a command")
    return check_name("topic", topic)


def check_name(field: str, value: Any) -> str:
    """Check that a value is a string of 1 to 255 bytes of UTF-8."""
    if value.__class__ is not str:
        raise InvalidRequest(f"{field}={brief(value)}: give a string, not {type(value).__name__}")
    try:
        length = len(value.encode())
    except UnicodeEncodeError:
        raise InvalidRequest(f"{field}={brief(value)}: it cannot be written as UTF-8") from None
    if not 1 <= length <= MAX_NAME:
        raise InvalidRequest(f"{field}={brief(value)}: it has {length} bytes of UTF-8; give 1 to {MAX_NAME}")
    return str(value)


def check_data(data: Any) -> bytes:
    """Return the bytes of a bytes-like object, copying it if it is mutable."""
    if isinstance(data, (bytearray, memoryview, bytes)):
        return bytes(data)
    raise InvalidRequest(f"data={brief(data)}: give bytes, not {type(data).__name__}")


def check_command(message: Apply) -> bytes:
    """Check a command, and return its data."""
    check_name("op", message.op)
    session, number = message.session, message.number
    if session is None and number is None:
        return check_data(message.data)
    if session is None or number is None:
        raise InvalidRequest(f"session={brief(session)}, number={brief(number)}: give both or neither")
    check_name("session", session)
    if number.__class__ is not int or not 1 <= number <= MAX_NUMBER:
        raise InvalidRequest(f"number={brief(number)}: give the number of the command in its session, a whole number from 1 on")
    return check_data(message.data)


def check_records(topic: str, data: Any, limit: int, most_bytes: int) -> tuple[list[Record], int]:
    """Check the data of a `PublishMany`, and return the records and their total size.

    Args:
        limit: The maximum bytes of one record.
        most_bytes: The maximum bytes of all records together.
    """
    if not isinstance(data, list) or not 1 <= len(data) <= MAX_RECORDS:
        given = f"{len(data)} records" if isinstance(data, list) else f"{brief(data)}"
        raise InvalidRequest(f"data={given}: give 1 to {MAX_RECORDS} records in a list")
    records = data if set(map(type, data)) == {bytes} else [check_data(record) for record in data]
    largest, size = max(map(len, records)), sum(map(len, records))
    if largest > limit:
        raise too_large(topic, largest, limit)
    if size > most_bytes:
        raise PayloadTooLarge(
            f"{len(records)} records of {size} bytes together for {topic!r}: one call takes up to {most_bytes} bytes; split it into several calls"
        )
    return records, size


def check_timeout(timeout: Any, default: float) -> float:
    """Return the timeout in seconds, or `default` for None.

    Raises:
        InvalidRequest: It is not a positive number, or too large for a timer.
    """
    if timeout is None:
        return default
    if isinstance(timeout, bool) or not isinstance(timeout, (int, float)) or not 0 < timeout <= LONGEST:
        raise InvalidRequest(f"timeout={brief(timeout)}: give seconds above zero, or None for the default of {default} s")
    return float(timeout)


def check_acks(acks: Any) -> Acks:
    if acks in ("quorum", "leader", "all"):
        level: Acks = acks
        return level
    raise InvalidRequest(f"acks={brief(acks)}: give 'quorum', 'leader' or 'all'")


def enriched(message: Publish, data: bytes, most_headers: int = MAX_HEADERS) -> tuple[Record, int]:
    """Return the record of a publish with a message id or headers, and its size."""
    message_id, headers = message.message_id, message.headers
    if message_id is not None:
        check_name("message_id", message_id)
    if headers is not None:
        check_headers(headers, most_headers + (isinstance(headers, dict) and DIGEST_HEADER in headers))
        headers = visible(dict(headers))  # Only the node may set hidden headers.
    record = [data, message_id, headers or None] if message_id is not None or headers else data
    return record, record_size(record)


def too_large(topic: str, size: int, limit: int) -> PayloadTooLarge:
    return PayloadTooLarge(
        f"a record of {size} bytes for {topic!r}: the limit is max_payload={limit}; split it, or raise max_payload on every node"
    )


def check_headers(headers: Any, most: int) -> None:
    if not isinstance(headers, dict) or len(headers) > most:
        raise InvalidRequest(f"headers={brief(headers)}: give a dict of at most {most} strings")
    for key, value in headers.items():
        try:
            if key.__class__ is not str or value.__class__ is not str:
                raise InvalidRequest(f"headers[{brief(key)}]={brief(value)}: give strings")
            key.encode(), value.encode()
        except UnicodeEncodeError:
            raise InvalidRequest(f"headers[{brief(key)}]={brief(value)}: it cannot be written as UTF-8") from None

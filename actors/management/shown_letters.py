"""Decodes the dead letters of the dead-letter topic."""

from __future__ import annotations

from typing import Final

import attrs

from coterie.actors.handler_messages import FOR_HANDLER
from coterie.actors.messages import DeadLetter, Published
from coterie.proto.dead_letter import FIELDS, PREFIX
from coterie.proto.record_batch import KEY_HEADER, Record, content_of, visible

MAX_LETTERS: Final = 1000  # One page has at most this many dead letters.
MAX_SEQ: Final = 1 << 62


def application_headers(headers: dict[str, str] | None) -> dict[str, str]:
    return {name: value for name, value in (visible(headers) or {}).items() if not name.startswith(PREFIX)}


def read_letter(seq: int, time: float, record: Record) -> DeadLetter | None:
    """Decode record `seq` of the dead-letter topic.

    Returns:
        None for an ordinary record that an application published to that topic.
    """
    return decode_letter(seq, time, *content_of(record))


@attrs.define(slots=True)
class NotRequeued(Published):
    """The reply to a `Requeue` with `explains` that has sent nothing."""

    notice: str


def decode_letter(seq: int, time: float, data: bytes, headers: dict[str, str] | None) -> DeadLetter | None:
    """Build a letter, or return None if the headers are not those of a letter."""
    if headers is None:
        return None
    try:
        topic, number, index, published, node, attempts, reason = (headers[PREFIX + name] for name in FIELDS)
        return DeadLetter(
            letter=seq,
            time=time,
            topic=topic,
            seq=int(number),
            index=int(index),
            published=float(published),
            node=node,
            attempts=int(attempts),
            reason=reason,
            data=data,
            headers=application_headers(headers),
            handler=headers.get(FOR_HANDLER, ""),
            key=headers.get(KEY_HEADER, ""),
        )
    except KeyError, ValueError:
        return None

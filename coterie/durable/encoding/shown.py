"""Encodes and decodes what a key shows, and checks labels."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from coterie.actors.errors import InvalidRequest
from coterie.durable.encoding.codec import Classes, encode_message
from coterie.proto.record_batch import CLASS_HEADER
from coterie.state.durable.messages import label_in
from coterie.state.durable.shown import Shown, check_labels


def encode_shown(value: object, labels: Mapping[str, str] | None) -> Shown:
    """Raises InvalidRequest or PayloadTooLarge."""
    checked = check_labels(labels)
    if value is None:
        return Shown(labels=checked)
    data, headers = encode_message(value, "shown value")
    return Shown(data, label_in(headers), checked)


def shown_types(hint: object) -> Classes:
    """Return the types that a reader accepts. Raises InvalidRequest."""
    try:
        try:
            types = _types_for(hint)
        except TypeError:  # A hint that is not hashable can't be cached.
            types = Classes(hint, "shown")
        types.check_replies()
    except InvalidRequest as error:
        raise InvalidRequest(f"no shown value could fit this type: {error}") from None
    return types


@lru_cache(maxsize=1024)
def _types_for(hint: object) -> Classes:
    return Classes(hint, "shown")


def decode_shown(types: Classes, shown: Shown | None) -> Any:
    """Raises UndecodablePayload."""
    if shown is None or shown.data is None:
        return None
    return types.decode_reply(shown.data, {CLASS_HEADER: shown.cls} if shown.cls else None)

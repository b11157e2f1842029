"""Converts between what a key shows and the documents of the operators' routes."""

from __future__ import annotations

import msgspec

from coterie.actors.errors import InvalidRequest
from coterie.actors.management.requests import Document
from coterie.proto.untrusted import encode_base64
from coterie.state.durable.shown import Shown, check_labels


def shown_document(shown: Shown | None) -> Document:
    """Return the fields `labels` and `shown`, each only if the key has it."""
    if shown is None:
        return {}
    fields: Document = {"labels": shown.labels} if shown.labels else {}
    if shown.data is not None:
        fields["shown"] = {"class": shown.cls or None, "data": encode_base64(shown.data)}
    return fields


def labels_in(query: Document) -> dict[str, str]:
    """Return the labels of a search. A URL has them as the text of a JSON object."""
    labels = query.get("labels") or None
    try:
        labels = msgspec.json.decode(labels) if isinstance(labels, str) else labels
    except msgspec.DecodeError, ValueError, RecursionError:
        raise InvalidRequest('labels: give a JSON object of text, such as {"status":"paid"}') from None
    return check_labels(labels)

"""What a key shows to its readers: a value, and the labels that find the key."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from coterie.actors.errors import InvalidRequest
from coterie.state.durable.messages import OVERHEAD, Data, Text

MAX_LABELS: Final = 8  # A key has at most this many labels.
MAX_LABEL: Final = 200  # The name of a label has at most this many bytes in UTF-8, and so has its value.

_Label = Annotated[str, Meta(max_length=MAX_LABEL)]
Labels = Annotated[dict[_Label, _Label], Meta(max_length=MAX_LABELS)]


class Shown(NamedTuple):
    """Commands carry it from format 15 on, so each annotation is also a check."""

    data: Data | None = None  # The value, encoded like a message. It is None if the key shows only labels.
    cls: Text = ""  # The name of the value's class, or "" for plain data.
    labels: Labels = {}  # noqa: RUF012 - Nothing changes it.

    @property
    def is_empty(self) -> bool:
        return self.data is None and not self.labels

    @property
    def size(self) -> int:
        return len(self.data or b"") + sum(OVERHEAD + len(name) + len(value) for name, value in self.labels.items())


def check_labels(labels: object) -> dict[str, str]:
    """Return a copy of some labels. Raises InvalidRequest, which quotes no value."""
    if labels is None:
        return {}
    if not isinstance(labels, Mapping):
        raise InvalidRequest(f"the labels are a {type(labels).__name__}; give a dict of text, such as {{'status': 'paid'}}")
    if len(labels) > MAX_LABELS:
        raise InvalidRequest(f"there are {len(labels)} labels, and the limit is {MAX_LABELS}; keep further facts in the shown value")
    for name, value in labels.items():
        if not (name and _fits(name)) or "=" in name:  # The command line separates a name from its value with that character.
            raise InvalidRequest(f"a label has the name {name!r:.80}; give text of 1 to {MAX_LABEL} bytes of UTF-8, without '='")
        if not _fits(value):
            raise InvalidRequest(f"the label {name!r} has an unfit {type(value).__name__}; give text of up to {MAX_LABEL} bytes of UTF-8")
    # A member of a string enum stands for its value.
    return {str.__str__(name): str.__str__(value) for name, value in labels.items()}


def _fits(text: object) -> bool:
    return isinstance(text, str) and len(encoded := text.encode(errors="replace")) <= MAX_LABEL and encoded.decode() == text

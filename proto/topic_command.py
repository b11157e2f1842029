"""Encodes and decodes log entries that change topics or their retention.

See docs/internals/formats.md, "Topic command".

    delete   [3, 1, [topic, …]]
    retain   [3, 2, pattern, records | nil, bytes | nil, milliseconds | nil]
    settings [3, 3, [field of `StoredSettings` | nil, …]]                      from format 15 on
    document [[pattern, records | nil, bytes | nil, milliseconds | nil], …]    all current rules, sorted by pattern

If settings are stored, the document ends with [nil, [field of `StoredSettings` | nil, …]].

A node that can read only formats 1 and 2 stops at such an entry. So a leader writes topic commands only if every server can read format 3.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from coterie.proto.errors import WireError, brief
from coterie.proto.formats import FORMAT_3
from coterie.proto.packing import pack, unpack
from coterie.proto.record_batch import is_name

MAX_TOPICS: Final = 4096  # An entry can delete this many topics, or store this many rules of `retain_topics`.
MAX_RULES: Final = 1000  # maximum number of rules; a leader refuses more
_DELETE, _RETAIN, _SETTINGS = 1, 2, 3


class Rule(NamedTuple):
    """The retention of topics that match `pattern`.

    Attributes:
        records, size, age: The limits. None means that another rule decides. The age is in milliseconds, and 0 means no limit.
    """

    pattern: str
    records: int | None = None
    size: int | None = None
    age: int | None = None

    @property
    def empty(self) -> bool:
        """Whether the rule sets no limits.

        Such a rule removes the existing rule with the same pattern.
        """
        return self.records is None and self.size is None and self.age is None


class StoredSettings(NamedTuple):
    """The settings that decide what is deleted. None means that no value is given.

    The fields are those of `Config`, but durations are in milliseconds.
    """

    retain_records: int | None = None
    retain_bytes: int | None = None
    retain_age: int | None = None
    retain_total_bytes: int | None = None
    archive_keep: int | None = None
    position_budget: int | None = None
    retain_topics: tuple[Rule, ...] | None = None

    def over(self, other: StoredSettings) -> StoredSettings:
        """Return these values, and those of `other` where these have none."""
        return other._replace(**{name: value for name, value in self._asdict().items() if value is not None})


NO_SETTINGS: Final = StoredSettings()


class TopicCommand(NamedTuple):
    """A command that deletes topics, adds a rule, or stores the given settings."""

    delete: tuple[str, ...] = ()
    rule: Rule | None = None
    settings: StoredSettings | None = None


def encode_topics(command: TopicCommand) -> bytes:
    """Encode a command as the data of a log entry."""
    if command.settings is not None:
        return pack([FORMAT_3, _SETTINGS, command.settings])
    body = [_DELETE, list(command.delete)] if command.rule is None else [_RETAIN, *command.rule]
    return pack([FORMAT_3, *body])


def decode_topics(data: bytes) -> TopicCommand:
    """Decode a command.

    Raises WireError if it is invalid. Every node skips invalid entries.
    """
    value = _unpacked(data)
    if value[1:2] == [_DELETE] and len(value) == 3 and value[2].__class__ is list and all(map(is_name, value[2])):
        return TopicCommand(delete=tuple(value[2]))
    if value[1:2] == [_RETAIN] and len(value) == 6:
        return TopicCommand(rule=_rule(value[2:]))
    if value[1:2] == [_SETTINGS] and len(value) == 3:
        return TopicCommand(settings=_settings(value[2]))
    raise WireError(f"topic command: {brief(value)} is neither a deletion nor a rule")


def encode_rules(rules: Iterable[Rule], settings: StoredSettings = NO_SETTINGS) -> bytes:
    rows = sorted(map(list, rules), key=lambda rule: str(rule[0]).encode())
    return pack(rows if settings == NO_SETTINGS else [*rows, [None, settings]])


def decode_rules(document: bytes) -> list[Rule]:
    """Decode a document, and return its rules. Raises WireError."""
    return _document(document)[0]


def decode_settings(document: bytes | None) -> StoredSettings:
    """Decode a document, and return its settings. Raises WireError."""
    return NO_SETTINGS if document is None else _document(document)[1]


def _document(document: bytes) -> tuple[list[Rule], StoredSettings]:
    rows = _unpacked(document)
    has_settings = bool(rows) and rows[-1].__class__ is list and len(rows[-1]) == 2 and rows[-1][0] is None
    settings = _settings(rows.pop()[1]) if has_settings else NO_SETTINGS
    return [_rule(row) for row in rows], settings


def _settings(value: Any) -> StoredSettings:
    if value.__class__ is list and len(value) == len(StoredSettings._fields):
        *limits, rules = value
        if all(map(_is_limit, limits)) and (rules is None or rules.__class__ is list):
            return StoredSettings(*limits)._replace(retain_topics=None if rules is None else tuple(map(_rule, rules)))
    raise WireError(f"topic command: {brief(value)} are not settings")


def _is_limit(limit: Any) -> bool:
    return limit is None or (limit.__class__ is int and 0 <= limit < 1 << 63)


def _unpacked(data: bytes) -> list[Any]:
    value = unpack(data, "topic command", MAX_TOPICS)
    if value.__class__ is not list:
        raise WireError("topic command: not a list")
    return list(value)


def _rule(value: Any) -> Rule:
    if value.__class__ is not list or len(value) != 4 or not is_name(value[0]):
        raise WireError(f"topic command: {brief(value)} is not a rule")
    if not all(map(_is_limit, value[1:])):
        raise WireError(f"topic command: {brief(value)} has a limit that is not a number")
    return Rule(*value)

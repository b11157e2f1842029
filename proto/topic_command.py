"""Encodes and decodes log entries that change topics or their retention.

See docs/internals/formats.md, "Topic command".

    delete   [3, 1, [topic, …]]
    retain   [3, 2, pattern, records | nil, bytes | nil, milliseconds | nil]
    document [[pattern, records | nil, bytes | nil, milliseconds | nil], …]    all current rules, sorted by pattern

A node that can read only formats 1 and 2 stops at such an entry. So a leader writes topic commands only if every server can read format 3.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from coterie.proto.errors import WireError, brief
from coterie.proto.formats import FORMAT_3
from coterie.proto.packing import pack, unpack
from coterie.proto.record_batch import is_name

MAX_TOPICS: Final = 4096  # topics that an entry can delete
MAX_RULES: Final = 1000  # maximum number of rules; a leader refuses more
_DELETE, _RETAIN = 1, 2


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


class TopicCommand(NamedTuple):
    """A command that deletes topics, or if `rule` is not None, adds that rule."""

    delete: tuple[str, ...] = ()
    rule: Rule | None = None


def encode_topics(command: TopicCommand) -> bytes:
    """Encode a command as the data of a log entry."""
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
    raise WireError(f"topic command: {brief(value)} is neither a deletion nor a rule")


def encode_rules(rules: Iterable[Rule]) -> bytes:
    return pack(sorted(map(list, rules), key=lambda rule: str(rule[0]).encode()))


def decode_rules(document: bytes) -> list[Rule]:
    """Decode a document of rules. Raises WireError."""
    return [_rule(value) for value in _unpacked(document)]


def _unpacked(data: bytes) -> list[Any]:
    value = unpack(data, "topic command", MAX_TOPICS)
    if value.__class__ is not list:
        raise WireError("topic command: not a list")
    return list(value)


def _rule(value: Any) -> Rule:
    if value.__class__ is not list or len(value) != 4 or not is_name(value[0]):
        raise WireError(f"topic command: {brief(value)} is not a rule")
    if not all(limit is None or (limit.__class__ is int and 0 <= limit < 1 << 63) for limit in value[1:]):
        raise WireError(f"topic command: {brief(value)} has a limit that is not a number")
    return Rule(*value)

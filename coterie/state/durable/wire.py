"""Encodes the commands of actors, and decodes those of all formats from 9 on."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, Final, NamedTuple

import msgspec

from coterie.actors.errors import InvalidRequest
from coterie.proto.command import UnknownCommand
from coterie.proto.formats import (
    FORMAT_9,
    FORMAT_10,
    FORMAT_11,
    FORMAT_12,
    FORMAT_13,
    FORMAT_14,
    FORMAT_15,
    NEWEST_FORMAT,
    OLDEST_PEER,
    VERSIONS,
)
from coterie.state.declarations import DECLARED
from coterie.state.durable.commands import Checkpoint, DeleteActor, ExpireRows, KeyCommit, KeyCommits, RegisterActor, SendMail
from coterie.state.durable.messages import MAX_DATA, cron_in
from coterie.state.durable.repairs import ImportKeys, SignalMessage, SkipMessage

# For each format, this names the first field that the format has appended to each class. To add a field to a command or to `KeyCommit`,
# append it with a default, and name it here. Any value but the default then needs that format.
_APPENDED: Final[dict[int, dict[type[Any], str]]] = {
    FORMAT_11: {Checkpoint: "retry", KeyCommit: "notes", KeyCommits: "waiting_methods"},
    FORMAT_12: {SendMail: "ask_limits", SkipMessage: "message"},
    FORMAT_13: {Checkpoint: "reads", ImportKeys: "shelves", KeyCommit: "rows", KeyCommits: "reads"},
    FORMAT_14: {DeleteActor: "history"},
    FORMAT_15: {Checkpoint: "keep", ExpireRows: "most_ids", ImportKeys: "shown", KeyCommits: "keep", SignalMessage: "digest"},
}
_LAST_WITH_FIELDS: Final = max(form for form, fields in _APPENDED.items() if KeyCommit in fields)
_FORMAT_OF: Final = {version: form for form, version in VERSIONS.items() if form >= FORMAT_9}
_decoder: Final[Callable[[Any], msgspec.msgpack.Decoder[Any]]] = cache(msgspec.msgpack.Decoder)
_VERSIONED: Final = msgspec.msgpack.Decoder(tuple[int, bytes])


def _additions(kind: type[Any]) -> list[tuple[int, int, tuple[object, ...]]]:
    """Return (format, its first field, the defaults from there on), oldest first."""
    starts = [(form, kind._fields.index(fields[kind])) for form, fields in sorted(_APPENDED.items()) if kind in fields]
    return [(form, start, tuple(kind._field_defaults[name] for name in kind._fields[start:])) for form, start in starts]


_ADDITIONS: Final = {kind: _additions(kind) for fields in _APPENDED.values() for kind in fields}
# For each format, this says how many fields of each class the format knows. A class is missing if the format knows all its fields.
_FIELDS_IN: Final = {
    form: {kind: start for kind, additions in _ADDITIONS.items() for later, start, _ in reversed(additions) if later > form}
    for form in _FORMAT_OF.values()
}


def _has_new_fields(command: Checkpoint) -> bool:
    return bool(command.timers or command.withdrawn or command.asks)


def _first_to_decode(command: tuple[object, ...]) -> int:
    """Return the format of a command's class, or a later one that its values need.

    This leaves out the values that need format 10, because format 9 has accepted some of them.
    """
    form = DECLARED[type(command)].since
    for part in (command, *command.commits) if isinstance(command, KeyCommits) else (command,):
        for later, start, defaults in _ADDITIONS.get(type(part), ()):
            if later > form and part[start:] != defaults:
                form = later
        if form >= _LAST_WITH_FIELDS:
            break
        if isinstance(part, (Checkpoint, KeyCommit)) and (
            len(part.state or b"") > MAX_DATA or (part.timers and any(cron_in(change.headers) for change in part.timers))
        ):
            form = max(form, FORMAT_11)
    return form


def encode_for_actor(command: tuple[object, ...], least: int = OLDEST_PEER) -> bytes:
    """Encode a command in the format `least`, or in a later one if it needs that."""
    form = max(least, _first_to_decode(command))
    counts = _FIELDS_IN[form]
    fields = list(command[: counts.get(type(command))])
    if isinstance(command, KeyCommits):
        count = counts.get(KeyCommit)
        fields[KeyCommits._fields.index("commits")] = [each[:count] for each in command.commits]
    return msgspec.msgpack.encode((VERSIONS[form], msgspec.msgpack.encode(fields)))


def decode_for_actor(kind: type[Any], data: bytes) -> NamedTuple:
    """Decode and check a command. Raises InvalidRequest or UnknownCommand."""
    try:
        version, fields = _VERSIONED.decode(data)
        if version in _FORMAT_OF:
            command: NamedTuple = _decoder(kind).decode(fields)
            if _is_known_in(_FORMAT_OF[version], command):
                return command
    except (msgspec.DecodeError, ValueError) as error:
        raise InvalidRequest(f"{DECLARED[kind].op}: the data is not a command: {error}") from None
    op = DECLARED[kind].op
    if version > VERSIONS[NEWEST_FORMAT]:
        raise UnknownCommand(f"shared state: format {version} of {op!r}; this version knows {VERSIONS[NEWEST_FORMAT]}")
    raise InvalidRequest(f"{op}: the data is not a command: it has the format {version}")


def _is_known_in(form: int, command: tuple[object, ...]) -> bool:
    """Return whether all nodes that know a format decode this command."""
    if form < NEWEST_FORMAT and form < _first_to_decode(command):
        return False
    if form >= FORMAT_10:
        return True
    if isinstance(command, Checkpoint):
        return not _has_new_fields(command) and all(output.kind not in ("enqueue", "ask") for output in command.outputs)
    return not (isinstance(command, RegisterActor) and command.keyed)

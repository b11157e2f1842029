"""Encodes and decodes the commands of the shared state, and their results.

    data   = [1, field…]      msgpack; the version is that of the format which it needs (`proto.formats`); `op` names it
    result = [kind, field…]

A later version may append fields that don't change what a command does. Earlier versions ignore them.
A command with a different effect needs another `op` or a higher version.
A node that meets an unknown command must stop applying commands, because its state would diverge from the other nodes.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgpack
import msgspec

from coterie.actors.errors import InvalidRequest
from coterie.proto.command import ORIGIN_BYTES, UnknownCommand, encode_command
from coterie.proto.formats import FORMAT_5, FORMAT_6, FORMAT_7, FORMAT_8, FORMAT_9, FORMAT_15, NEWEST_FORMAT, VERSIONS
from coterie.proto.packing import pack
from coterie.proto.record_batch import MAX_NAME
from coterie.state.checks import check
from coterie.state.commands import ACTOR_OPS, MAX_KEY, MAX_VALUE, OPS, TASK_OPS, Command, Declined, PutKey, Result, SkipTo, Stepped
from coterie.state.declarations import DECLARED
from coterie.state.durable.wire import decode_for_actor, encode_for_actor
from coterie.state.earlier.format5 import FIELDS_IN_5, needs_upgrade
from coterie.state.limits import SetLimits
from coterie.state.stores.commands import AddPart, ExpectParts, IncrStored, PutStored
from coterie.state.tasks.commands import (
    MAX_ARGUMENTS,
    MAX_SHORT,
    AdvanceTasks,
    EndAttempt,
    Enqueue,
    SetTaskPolicy,
    UpgradeTasks,
    Work,
)

FORMAT: Final = 1  # the version of a command that format 5 can express
_NAMES: Final = {kind: op for op, kind in OPS.items()}
# The format that must have begun before a command. These three begin their own, and may follow format 5 directly.
_NEEDS: Final = {kind: max(FORMAT_5, each.since) for kind, each in DECLARED.items()}
_NEEDS.update(dict.fromkeys((UpgradeTasks, SetTaskPolicy, SetLimits), FORMAT_5))
_OF_ACTORS: Final = frozenset(OPS[op] for op in ACTOR_OPS)
_GATED: Final = TASK_OPS | {op for op, kind in OPS.items() if FORMAT_5 < _NEEDS[kind] < FORMAT_9}  # their version may be above 1
_NEWEST_VERSIONS: Final = {op: VERSIONS[max(FORMAT_7, _NEEDS[OPS[op]])] for op in _GATED}
_OF_STORES: Final = {kind: kind._fields.index("source") for kind in (PutStored, IncrStored, ExpectParts, AddPart)}
_FIELDS_IN_7: Final[dict[type[Any], int]] = {Enqueue: 13, Work: 19, AdvanceTasks: 1, **_OF_STORES}
_FIELDS_IN_14: Final[dict[type[Any], int]] = {Enqueue: 14, Work: 19, AdvanceTasks: 1, **_OF_STORES}
_APPENDED: Final = {kind: tuple(kind._field_defaults[name] for name in kind._fields[first:]) for kind, first in FIELDS_IN_5.items()}
_RESULT: Final[msgspec.msgpack.Decoder[Result]] = msgspec.msgpack.Decoder(Result)


def encode(command: Command) -> tuple[str, bytes]:
    """Encode a command as `op` and `data`.

    Raises InvalidRequest if the command exceeds a limit.
    """
    if type(command) is Enqueue and (command.module or command.call) and (plain := _encode_plain(command)) is not None:
        return plain
    if (type(command) is Enqueue or type(command) is EndAttempt) and (usual := _encode_usual(command)) is not None:
        return usual
    if type(command) is Enqueue and (labelled := _encode_labelled(command)) is not None:
        return labelled
    if type(command) in _OF_ACTORS:
        return _NAMES[type(command)], encode_for_actor(command)
    check(command)
    try:
        if type(command) is PutKey:
            return "put", pack((FORMAT, *command))
        values, first = (*command,), FIELDS_IN_5.get(type(command))
        if first is not None and values[first:] == _APPENDED[type(command)]:
            values = values[:first]
        elif type(command) is Enqueue and not any(values[_FIELDS_IN_7[Enqueue] :]):
            values = values[: _FIELDS_IN_7[Enqueue]]
        elif (first := _FIELDS_IN_14.get(type(command))) is not None and not any(values[first:]):
            values = values[:first]
        return _NAMES[type(command)], pack((VERSIONS[_format_needed(command)], *values))
    except OverflowError:
        raise InvalidRequest("a number has more than 64 bits; use a smaller one") from None


def _format_needed(command: Command) -> int:
    """Return the format that `decode` demands of a command which is not for actors."""
    needs = _NEEDS[type(command)]
    if needs > FORMAT_5:
        return needs
    if isinstance(command, Enqueue) and len(command.arguments) > MAX_ARGUMENTS:
        return FORMAT_7
    return FORMAT_6 if needs_upgrade(command) else FORMAT_5


def decode(op: str, data: bytes, form: int = NEWEST_FORMAT) -> Command:
    """Decode a command.

    Args:
        form: The format of the log. Fields of a later one are ignored, as on nodes that don't know them.

    Raises:
        InvalidRequest: The command is not valid.
        UnknownCommand: The command needs a later version of coterie.
    """
    if op == "put" and (put := _decode_usual(data)) is not None:
        return put
    if op == "enqueue" and form >= FORMAT_15 and (plain := _decode_plain(data)) is not None:
        return plain
    if op in _USUAL_FOR_TASKS and (usual := _decode_for_tasks(op, data)) is not None:
        return usual
    if op == "enqueue" and form > FORMAT_5 and (labelled := _decode_labelled(data)) is not None:
        return labelled
    if op in ACTOR_OPS:  # the first one begins format 9
        if form < FORMAT_8:
            raise InvalidRequest(f"{op}: it needs format 8 of the log, which has not begun")
        return decode_for_actor(OPS[op], data)
    kind = OPS.get(op)
    if kind is None:
        raise UnknownCommand(f"shared state: command {op!r}; this version does not know it")
    try:
        version, *values = msgpack.unpackb(data)
        newest = _NEWEST_VERSIONS.get(op, FORMAT)
        if version not in range(FORMAT, newest + 1):
            if isinstance(version, int) and version > newest:
                raise UnknownCommand(f"shared state: format {version} of {op!r}; this version knows {newest}")
            raise ValueError(f"it has the format {version!r:.40}")
        if version > VERSIONS.get(form, newest):
            raise ValueError(f"it needs format {version + 4} of the log, which has not begun")
        known = FIELDS_IN_5 if form == FORMAT_5 else _FIELDS_IN_7 if form < FORMAT_8 else _FIELDS_IN_14 if form < FORMAT_15 else {}
        command: Command = of_row(kind, values[: known.get(kind)])
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise InvalidRequest(f"{op}: the data is not a command: {error}") from None
    check(command)
    # Its version may claim less. Format 5 has always accepted the `Work` of a hook then.
    if form < FORMAT_8 and kind is not Work and form < (needed := _format_needed(command)):
        raise InvalidRequest(f"{op}: the data is not a command: it needs format {needed} of the log, which has not begun")
    return command


def encode_result(result: Result) -> bytes:
    if type(result) is Declined and not result.limited:  # sessions store results, so all versions must give the same bytes
        return msgspec.msgpack.encode((Declined.__struct_config__.tag, result.places, result.reused)[: 3 if result.reused else 2])
    if type(result) is Stepped and result.progress is None:  # likewise
        return msgspec.msgpack.encode((Stepped.__struct_config__.tag, result.counts, result.next, result.text))
    return msgspec.msgpack.encode(result)


def decode_result(data: bytes) -> Result:
    """Decode a result. The data must come from `SharedState.apply`."""
    return _RESULT.decode(data)


def of_row(kind: type[Any], values: list[Any]) -> Any:
    """Create a named tuple from a row, ignoring values that a later version appended."""
    return kind(*values[: len(kind._fields)])


def skip_command(epoch: int, now: float) -> bytes:
    """Return the record of a `SkipTo`. `now` is in seconds since 1970."""
    return encode_command(*encode(SkipTo(epoch, int(now * 1_000_000))), origin=bytes(ORIGIN_BYTES), ticket=0)


_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_NAME // 4)]  # a character has up to four bytes
_Key = Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_KEY // 4)]
_Value = Annotated[bytes, msgspec.Meta(max_length=MAX_VALUE)]
_USUAL: Final = msgspec.msgpack.Decoder(tuple[Literal[1], _Name, _Key, _Value, int | None, None])


def _decode_usual(data: bytes) -> PutKey | None:
    """Decode and check the most frequent command in one step, or return None."""
    try:
        return tuple.__new__(PutKey, _USUAL.decode(data)[1:])
    except msgspec.DecodeError, ValueError:
        return None


_Data = Annotated[bytes, msgspec.Meta(max_length=MAX_ARGUMENTS)]
_OrderKey = Annotated[str, msgspec.Meta(max_length=MAX_KEY // 4)]
_USUAL_FOR_TASKS: Final[dict[str, msgspec.msgpack.Decoder[Any]]] = {
    "enqueue": msgspec.msgpack.Decoder(tuple[Literal[1], _Name, _Name, _Data, _OrderKey, int, int, str]),
    "end_attempt": msgspec.msgpack.Decoder(tuple[Literal[1], _Name, int, Literal["succeeded"], _Data, str, int, int]),
}


def _decode_for_tasks(op: str, data: bytes) -> Command | None:
    """Like `_decode_usual`, for the two commands that each task costs."""
    try:
        values = _USUAL_FOR_TASKS[op].decode(data)
    except msgspec.DecodeError, ValueError:
        return None
    command: Command = tuple.__new__(kind := OPS[op], values[1:] + _APPENDED[kind])
    return command


def _encode_usual(command: Enqueue | EndAttempt) -> tuple[str, bytes] | None:
    """Encode and check such a command, or return None. Decoding is the fastest check."""
    kind = type(command)
    if command[FIELDS_IN_5[kind] :] != _APPENDED[kind]:
        return None
    try:
        data = pack((FORMAT, *command[: FIELDS_IN_5[kind]]))
        _USUAL_FOR_TASKS[op := _NAMES[kind]].decode(data)
    except msgspec.DecodeError, ValueError, TypeError, OverflowError:
        return None
    return op, data


_Label = Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_SHORT)]
_NoTime = Annotated[float, msgspec.Meta(ge=0, le=0)]
_LABELLED: Final = msgspec.msgpack.Decoder(
    tuple[Literal[1], _Name, _Name, _Data, _OrderKey, int, int, str, _Label, None, Literal[0], Literal[0], _NoTime, Literal[""]]
)
_AFTER_LABELLED: Final = tuple(Enqueue("", "", b"")[_FIELDS_IN_7[Enqueue] :])


def _decode_labelled(data: bytes) -> Enqueue | None:
    """Like `_decode_usual`, for a task of Django or Celery without options."""
    try:
        return tuple.__new__(Enqueue, (*_LABELLED.decode(data)[1:], *_AFTER_LABELLED))
    except msgspec.DecodeError, ValueError:
        return None


def _encode_labelled(command: Enqueue) -> tuple[str, bytes] | None:
    if command[_FIELDS_IN_7[Enqueue] :] != _AFTER_LABELLED:
        return None
    try:
        data = pack((FORMAT, *command[: _FIELDS_IN_7[Enqueue]]))
    except ValueError, TypeError, OverflowError:
        return None
    return None if _decode_labelled(data) is None else ("enqueue", data)


_Module = Annotated[str, msgspec.Meta(max_length=MAX_SHORT)]
_NoOptions = Literal[""], None, Literal[0], Literal[0], _NoTime, Literal[""]
_PLAIN: Final = msgspec.msgpack.Decoder(
    tuple[Literal[1], _Name, _Name, _Data, _OrderKey, int, int, str, *_NoOptions, int, _Module, bool, bytes, int]  # type: ignore[valid-type]
)
_PLAIN_START: Final = pack([0] * (1 + len(Enqueue._fields)))[:3]  # The data of such a command begins with the number of its values.


def _decode_plain(data: bytes) -> Enqueue | None:
    """Like `_decode_usual`, for a task with the fields of format 15 but no options."""
    if data[:3] != _PLAIN_START:
        return None
    try:
        return tuple.__new__(Enqueue, _PLAIN.decode(data)[1:])
    except msgspec.DecodeError, ValueError:
        return None


def _encode_plain(command: Enqueue) -> tuple[str, bytes] | None:
    try:
        data = pack((FORMAT, *command))
    except ValueError, TypeError, OverflowError:
        return None
    return None if _decode_plain(data) is None else ("enqueue", data)

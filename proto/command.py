"""Encodes and decodes commands (docs/internals/formats.md, "Command").

Commands are records of a reserved topic, a *command channel*. `coterie.commands` has the commands for the application's handler.
`coterie.state` has those for the node's own handler, which holds the maps, locks and jobs.

    command = [1, op, data, origin, ticket]                              without a session
            | [1, op, data, origin, ticket, session, number]             with a session; 1 is the version of the format
            | [2, more, op, [data, …], origin, ticket, session]          a packed record, with the numbers 1 to `more` + 1 of its session

    origin: Eight random bytes that identify the node that proposed the command. Each start of a node creates new ones.
    ticket: The number of the proposal. With `origin` and `ticket`, the node finds the caller that waits for the result of the handler.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final, Literal

from msgspec import DecodeError, Meta, Struct
from msgspec.msgpack import Decoder, encode

from coterie.proto.errors import WireError, brief
from coterie.proto.packing import unpack
from coterie.proto.record_batch import MAX_NAME, RESERVED_TOPICS, Record

CHANNELS: Final = RESERVED_TOPICS  # applications cannot publish to these topics
COMMANDS_TOPIC: Final = CHANNELS[0]  # commands for the application's `handle_apply`
STATE_TOPIC: Final = CHANNELS[1]  # commands for the shared state
FORMAT: Final = 1
PACKED: Final = 2  # Only the shared state has records of this format, from format 15 of the log on.
MAX_PACKED: Final = 128  # A packed record holds at most this many commands.
ORIGIN_BYTES: Final = 8
MAX_NUMBER: Final = (1 << 63) - 1
_SHAPE: Final = "command: must be [format, op, data, origin, ticket], optionally followed by session and number"


class UnknownCommand(WireError):
    """The command has a newer format.

    A node must not skip it, because its state would then differ from the state of the other nodes.
    """


class Command(Struct, frozen=True, gc=False):
    """A decoded record.

    Attributes:
        more: The data of the further commands in a packed record. They share its `op` and its index, and have the next numbers.
    """

    op: str
    data: bytes
    origin: bytes = b""
    ticket: int = 0
    session: str | None = None
    number: int = 0
    more: Sequence[bytes] = ()


# The decoder accepts only commands that `_decode_any` decodes to the same values. A character has up to four bytes.
_ShortName = Annotated[str, Meta(min_length=1, max_length=MAX_NAME // 4)]
_Origin = Annotated[bytes, Meta(min_length=ORIGIN_BYTES, max_length=ORIGIN_BYTES)]
_Number = Annotated[int, Meta(ge=1, le=MAX_NUMBER)]
_WITH_SESSION: Final = Decoder(tuple[Literal[1], _ShortName, bytes, _Origin, _Number, _ShortName, _Number])
_SEVEN_VALUES: Final = b"\x97"
_Items = Annotated[list[bytes], Meta(min_length=1, max_length=MAX_PACKED)]
_PACKED: Final = Decoder(tuple[Literal[2], int, str, _Items, _Origin, _Number, str])
_PACKED_START: Final = _SEVEN_VALUES + bytes([PACKED])


def encode_command(op: str, data: bytes, origin: bytes, ticket: int, session: str | None = None, number: int = 0) -> bytes:
    """Encode a command. The caller must have checked the values."""
    if session is None:
        return encode((FORMAT, op, data, origin, ticket))
    return encode((FORMAT, op, data, origin, ticket, session, number))


def encode_packed(op: str, items: Sequence[bytes], origin: bytes, ticket: int, session: str) -> bytes:
    """Encode the first commands of a session as one record, up to `MAX_PACKED`."""
    return encode((PACKED, len(items) - 1, op, items, origin, ticket, session))


def count_commands(records: Sequence[Record]) -> int:
    """Return how many commands these records hold, without decoding them."""
    # `more` is below 128, so its one byte is its value.
    return len(records) + sum([record[2] for record in records if record[:2] == _PACKED_START and len(record) > 2])


def decode_command(data: bytes) -> Command:
    """Decode a command.

    Raises WireError if it is invalid. Only the data may decide that, so that all nodes agree.
    """
    if data.__class__ is bytes and data[:1] == _SEVEN_VALUES:
        try:
            if data[:2] == _PACKED_START:
                _, _, op, items, origin, ticket, session = _PACKED.decode(data)
                return Command(op, items[0], origin, ticket, session, 1, items[1:])
            return Command(*_WITH_SESSION.decode(data)[1:])
        except DecodeError, ValueError:  # it is unusual, but may be valid
            pass
    return _decode_any(data)


def _decode_any(data: bytes) -> Command:
    values = unpack(data, "command")
    if values.__class__ is not list or not values:
        raise WireError("command: not an array")
    version = values.pop(0)
    if version != FORMAT or type(version) is not int:
        if type(version) is int and version > FORMAT:
            raise UnknownCommand(f"command: format {version}; this version knows {FORMAT}")
        raise WireError(f"command: format {brief(version, 40)}")
    if len(values) == 4:
        values += (None, 0)
    elif len(values) != 6 or type(values[4]) is not str:
        raise WireError(_SHAPE)
    op, payload, origin, ticket, session, number = values
    if not (type(op) is str and type(payload) is type(origin) is bytes and type(ticket) is type(number) is int):
        raise WireError(_SHAPE)
    if not 1 <= len(op.encode()) <= MAX_NAME or len(origin) != ORIGIN_BYTES or ticket < 0:
        raise WireError("command: op, origin or ticket is out of range")
    if session is not None and not (1 <= len(session.encode()) <= MAX_NAME and 1 <= number <= MAX_NUMBER):
        raise WireError("command: session or number is out of range")
    return Command(*values)

"""Tells the task of a step from other tasks. `durable/task_steps` has its rules.

Such a task has no retries and no hooks, and leaves no record. Its `result` is an encoded `Output`, also after a deliberate error.
"""

from __future__ import annotations

from typing import Final

import msgpack

STEP_PREFIX: Final = "coterie.step-"  # The id of such a task begins with this text.
# Its arguments begin with this key. A worker of 0.11.0 finds no such parameter, and so hands the task back.
_STEP_KEY: Final = "(step)"


def with_step(arguments: bytes, name: bytes) -> bytes:
    """Put the JSON of a step's name before the encoded arguments of its task."""
    reader = _reader_of(arguments)
    header = msgpack.Packer().pack_map_header(reader.read_map_header() + 1)
    return bytes(header + msgpack.packb(_STEP_KEY) + msgpack.packb(name) + arguments[reader.tell() :])


def without_step(arguments: bytes) -> bytes:
    """Undo `with_step`."""
    reader = _reader_of(arguments)
    header = msgpack.Packer().pack_map_header(reader.read_map_header() - 1)
    reader.skip()
    reader.skip()
    return bytes(header + arguments[reader.tell() :])


def _reader_of(data: bytes) -> msgpack.Unpacker:
    reader = msgpack.Unpacker()
    reader.feed(data)
    return reader

"""Shows the arguments of a call, without the application's classes."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from typing import Any, Final

import msgpack

from coterie.proto.tagged_json import without_mark
from coterie.proto.untrusted import encode_base64

Document = dict[str, Any]
_BINARY_HEADS: Final = {b"\xc4": 2, b"\xc5": 3, b"\xc6": 5}  # of msgpack, with their lengths


def arguments_text(data: bytes) -> str:
    """Return text such as `cents=500, note="rent"`."""
    return ", ".join(f"{each['name']}={_text(each)}" for each in arguments_document(data))


def _text(argument: Document) -> str:
    return json.dumps(argument["value"], ensure_ascii=False) if "value" in argument else f"{argument['data']} (base64)"


def arguments_document(data: bytes) -> list[Document]:
    """Return each value with its name. Bytes of another format count as one."""
    try:
        return list(_named_values(msgpack.unpackb(data)))
    except ValueError, TypeError, AttributeError, msgpack.UnpackException:  # such as the failed task that a hook gets
        return [{"name": "", "data": encode_base64(data)}]


def _named_values(arguments: dict[str, Any]) -> Iterator[Document]:
    """See `task_codec` for the two forms of the arguments."""
    for name, value in arguments.items():
        if not name.isidentifier() and isinstance(value, list):  # the exact form
            yield from ({"name": keyword or f"[{number}]", **value_document(each)} for number, (keyword, _, each) in enumerate(value))
        elif isinstance(value, list):
            yield from ({"name": f"{name}[{number}]", **value_document(each)} for number, each in enumerate(value))
        else:
            yield from (
                {"name": key, **value_document(each)} for key, each in (value if isinstance(value, dict) else {name: value}).items()
            )


def value_document(data: bytes) -> Document:
    try:
        value = json.loads(data.decode())
        json.dumps(value, ensure_ascii=False, allow_nan=False).encode()  # bytes may look like JSON that we can't write, such as NaN
    except ValueError, RecursionError:
        return {"data": encode_base64(data)}
    return {"value": value}


def value_text(data: bytes) -> str:
    return without_mark(data).decode(errors="backslashreplace")


def kept_arguments_text(data: bytes, size: int) -> str:
    """Like `arguments_text`, for the beginning of arguments of this size."""
    if len(data) >= size:
        return arguments_text(data)
    unpacker = msgpack.Unpacker()
    unpacker.feed(data)
    parts = []
    with contextlib.suppress(ValueError, TypeError, msgpack.UnpackException):
        for _ in range(unpacker.read_map_header()):
            name = unpacker.unpack()
            rest = data[unpacker.tell() :]
            parts.append(f"{name}={value_text(rest[_BINARY_HEADS.get(rest[:1], 0) :])}")  # this stays if the value is cut
            parts[-1] = arguments_text(msgpack.packb({name: unpacker.unpack()}))
    return ", ".join(parts) or value_text(data)

"""Encodes and decodes msgpack for coterie's own formats.

For the formats of Go nodes, use `gomsgpack`.
"""

from __future__ import annotations

import functools
from typing import Any, Final

import msgpack

from coterie.proto.errors import WireError
from coterie.proto.gomsgpack import check_parts

# Creates a `Packer` for small values. With the default buffer of 256 KiB, packing takes twice as long.
small_packer: Final = functools.partial(msgpack.Packer, buf_size=512)


def pack(value: object) -> bytes:
    data: bytes = small_packer().pack(value)
    return data


def unpack(data: bytes, what: str, max_items: int = -1) -> Any:
    """Decode a value. Raises WireError if it is invalid, or has too many parts.

    Args:
        what: What the error message calls the data.
        max_items: The maximum number of items in a list. -1 means no limit.
    """
    try:
        check_parts(data)
        return msgpack.unpackb(data, raw=False, strict_map_key=True, max_array_len=max_items)
    except (ValueError, TypeError, OverflowError, msgpack.UnpackException) as error:
        raise WireError(f"{what}: {error or type(error).__name__}") from None

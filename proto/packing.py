"""Encodes and decodes msgpack for coterie's own formats.

For the formats of Go nodes, use `gomsgpack`.
"""

from __future__ import annotations

from typing import Any

import msgpack

from coterie.proto.errors import WireError
from coterie.proto.gomsgpack import check_parts


def pack(value: object) -> bytes:
    data: bytes = msgpack.Packer(buf_size=512).pack(value)  # `packb` takes twice as long, because it allocates 256 KiB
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

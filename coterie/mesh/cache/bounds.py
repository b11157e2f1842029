"""The limits of a cache's name, keys and counts. It is quick to import."""

from __future__ import annotations

from typing import Final

from coterie.actors.errors import InvalidRequest, describe
from coterie.actors.runtime.arguments import plain

MAX_KEY: Final = 1024  # bytes
MAX_NAME: Final = 255  # bytes
COUNTS: Final = range(-(1 << 63), 1 << 63)


def checked_name(name: object) -> str:
    """Return the name of a cache. Raises InvalidRequest."""
    return _encoded("name of a cache", name, MAX_NAME).decode()


def checked_key(key: object) -> bytes:
    """Encode a key. Raises InvalidRequest."""
    return _encoded("key", key, MAX_KEY)


def _encoded(what: str, text: object, most: int) -> bytes:
    if not isinstance(text, str):
        raise InvalidRequest(f"the {what} must be a string, got {type(text).__name__}; use str()")
    try:
        data = plain(text).encode()
    except UnicodeEncodeError as error:
        raise InvalidRequest(f"the {what} {text!r:.80} is not valid Unicode: {describe(error)}") from None
    if not 0 < len(data) <= most:
        raise InvalidRequest(f"the {what} {text[:40]!r} has {len(data)} bytes; give 1 to {most} bytes, such as a hash of it")
    return data

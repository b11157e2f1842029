"""Parses names, numbers, sizes, switches, paths and lists as users write them.

Python arguments, flags, environment variables and HTTP share these parsers, and the one in `durations`.
Each raises ValueError with a message that says what is valid. The caller adds the argument's name and value.
"""

from __future__ import annotations

import functools
import operator
import os
import re
from collections.abc import Callable
from typing import Any, Final

MAX_TEXT: Final = 200  # A number with its units has at most this many characters.

_WHOLE: Final = re.compile(r"[+-]?\d+(?:_\d+)*")
_SIZE: Final = re.compile(r"(\d+(?:_\d+)*)(?:\.(\d+))?\s*([kmgtp]?)(i?)(b|bytes?)?", re.IGNORECASE)
_SWITCHES: Final = dict.fromkeys(("true", "t", "yes", "y", "on", "1"), True) | dict.fromkeys(("false", "f", "no", "n", "off", "0"), False)
_QUOTES: Final = ('""', "''", "“”", "‘’")  # Word processors and macOS replace straight quotes with curly ones.
_SEPARATORS: Final = re.compile(r"[,;\s]+")


def plain[T](value: T) -> T:
    """Return the text of a subclass of `str`, and any other value unchanged."""
    if value.__class__ is str or not isinstance(value, str):
        return value
    text: Any = str.__str__(value)  # `str()` would return "Topic.AUDIT" for a member of `class Topic(str, Enum)`.
    return text  # type: ignore[no-any-return]


def if_valid(parse: Callable[[Any], Any], value: Any) -> Any:
    """Return the parsed value, or the value itself for a later check to refuse."""
    try:
        return parse(value)
    except ValueError:
        return value


def trimmed(text: str) -> str:
    """Remove surrounding spaces and quotes.

    Files with environment variables leave them: `docker run --env-file` keeps quotes, and Windows adds a carriage return.
    """
    text = plain(text).strip().removeprefix("\ufeff")
    return text[1:-1].strip() if len(text) > 1 and text[0] + text[-1] in _QUOTES else text


def whole(value: Any) -> int:
    """Convert `7946`, `"7946"`, `1e6` or an integer of another library to `int`."""
    if isinstance(value, str):
        if len(value) <= MAX_TEXT and _WHOLE.fullmatch(text := trimmed(value)):
            return int(text)
    elif isinstance(value, float):
        if value.is_integer():
            return int(value)
    elif not isinstance(value, bool):
        try:
            return int(operator.index(value))
        except TypeError:
            pass
    raise ValueError("give a whole number")


def size(value: Any) -> int:
    """Convert a number of bytes, or text such as `512MB` or `1.5 GiB`, to bytes."""
    match = _SIZE.fullmatch(trimmed(value)) if isinstance(value, str) and len(value) <= MAX_TEXT else None
    if match is None or (match[4] and not match[3]) or (match[2] and not match[3]):
        if isinstance(number := if_valid(whole, value), int) and not isinstance(number, bool):
            return number
        raise ValueError("give a whole number of bytes, or a size such as '512MB' or '2GiB'")
    digits, fraction, prefix, binary, unit = match.groups("")
    if prefix and not binary and not unit:  # Kubernetes reads 512M in powers of 1000, but Docker and systemd read it in powers of 1024.
        written = f"{digits}{'.' if fraction else ''}{fraction}{prefix.upper()}"
        raise ValueError(f"the unit is ambiguous; give {written}B for powers of 1000, or {written}iB for powers of 1024")
    factor: int = (1024 if binary else 1000) ** " kmgtp".index(prefix.lower() or " ")
    return int(int(digits + fraction) * factor // 10 ** len(fraction))


def switch(value: Any) -> bool:
    """Convert True, 1, "true", "yes" or "on", or one of their opposites, to `bool`."""
    found = _SWITCHES.get(trimmed(value if isinstance(value, str) else str(value)).lower())
    if found is None:
        raise ValueError("must be True or False")
    return found


def path(value: str | bytes | os.PathLike[Any]) -> str:
    """Expand `~` and `$NAME` in a path, and remove spaces and quotes around it.

    A path that exists exactly as written stays as it is, because it may hold a node's data.
    """
    written = plain(os.fsdecode(value))
    if "\0" in written:
        return written
    # `pathlib` would also rewrite "" and "./a".
    meant = os.path.expanduser(os.path.expandvars(trimmed(written)))  # noqa: PTH111
    if meant != written and os.path.lexists(written):
        warn_once(
            f"the path {written!r} exists exactly as written, so it is used instead of {meant!r}; stop the processes that use it, and move it there"
        )
        return written
    if meant.startswith(("~", "$")):
        warn_once(f"the path {written!r} begins with an unknown user or variable, so it is relative to the working directory; correct it")
    return meant


def items(text: str) -> list[str]:
    """Split a list at commas, semicolons, spaces and line breaks.

    The list may have brackets and its items quotes, as in JSON.
    """
    text = trimmed(text)
    # The quote distinguishes a list in brackets from an IPv6 address.
    if text.startswith("[") and text.endswith("]") and text[1:].lstrip()[0] in "\"']":
        text = text[1:-1]
    return [item for item in map(trimmed, _SEPARATORS.split(text)) if item]


@functools.lru_cache(256)
def warn_once(text: str) -> None:
    """Log a warning about an argument that works, but probably not as intended."""
    from coterie.transport.logs import Log  # The import is late, because most commands of `coterie` need no logging.

    Log("coterie.arguments").warning("%s", text)

"""Checks JSON that people have saved, and keeps each of its values as written."""

from __future__ import annotations

import contextlib
import json
from typing import Final

import msgspec

from coterie.transport.text_files import exact_text


def compact_json(data: bytes) -> bytes:
    """Return JSON in UTF-8, without the spaces between its parts. Raises ValueError."""
    text = exact_text(data)
    with contextlib.suppress(msgspec.DecodeError, RecursionError):  # The full check is slower, but its errors name the line.
        if is_canonical(compact := msgspec.json.format(text.encode(), indent=-1)):
            return compact
    try:
        _CHECKER.decode(text)
        return msgspec.json.format(text.encode(), indent=-1)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None


def is_canonical(data: bytes) -> bool:
    """Return whether msgspec writes the value of this JSON as the same bytes.

    Such JSON is valid UTF-8, is compact, has no repeated key, and has no number that decoding rounds.
    """
    try:
        return msgspec.json.encode(msgspec.json.decode(data)) == data
    except msgspec.DecodeError, ValueError, OverflowError, RecursionError:
        return False


def _refuse(constant: str) -> None:
    raise ValueError(f"JSON has no {constant}")


def _check_keys(pairs: list[tuple[str, object]]) -> None:
    seen = set()
    for key, _ in pairs:
        if key in seen:
            raise ValueError(f"an object has the key {key!r:.80} twice")
        seen.add(key)


_CHECKER: Final = json.JSONDecoder(parse_int=str, parse_float=str, parse_constant=_refuse, object_pairs_hook=_check_keys)

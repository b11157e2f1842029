"""Matches the names in a request to the fields of one of coterie's own routes.

A route that ignored `if_revision` or `ifRevison` would overwrite a value and answer 200.
Names that resemble no field are ignored, so that newer clients work with older nodes.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar

from coterie.actors.errors import InvalidRequest
from coterie.proto.untrusted import shown

T = TypeVar("T")

MAX_NAME: Final = 40  # A name with more than this many characters resembles no field.
MAX_COMPARED: Final = 64  # Only this many unknown names of a request are compared with the fields, since that takes time.

# Other systems use these names for our fields.
_SYNONYMS: Final = {
    **dict.fromkeys(("payload", "body", "message", "text", "value"), "data"),
    **dict.fromkeys(("ex", "expire", "expires", "expiry", "expiresin"), "ttl"),
    "idempotencykey": "messageId",
    "ifmatch": "ifRevision",
}
_WORD: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")


def named(
    *names: str, any_of: tuple[str, ...] = (), **aliases: str
) -> Callable[[Callable[[dict[str, Any]], T]], Callable[[Mapping[str, Any]], T]]:
    """Give a parser only these fields, however the request spells them.

    Case, `_` and `-` don't matter. The parser raises InvalidRequest for a misspelled field, and for one with two values.

    Args:
        any_of: Without any of these fields the request means something else, so then it must have no unknown ones.
        aliases: {name in the Python API: field}.
    """
    spellings = {name: name for name in names} | aliases
    known = {_folded(spelling): name for spelling, name in spellings.items()}

    def fields(document: Mapping[str, Any]) -> dict[str, Any]:
        found: dict[str, Any] = {}
        unknown: list[str] = []
        for written, value in document.items():
            name = spellings.get(written) or known.get(_folded(written[: MAX_NAME + 1]))
            if name is None:
                unknown += [written] if value is not None else []
            elif found.get(name) is None:
                found[name] = value
            elif value is not None and value != found[name]:
                raise InvalidRequest(f"{shown(written)} gives {name} a second value; give it once")
        for written in unknown[:MAX_COMPARED]:
            if len(written) <= MAX_NAME and (near := _resembled(written, spellings)):
                raise InvalidRequest(f"there is no field {shown(written)}; use {near}, or remove it")
        if unknown and any_of and all(found.get(name) is None for name in any_of):
            raise InvalidRequest(f"there is no field {shown(unknown[0])}; use {' or '.join(any_of)}, or remove it")
        return found

    return lambda parse: lambda document: parse(fields(document))


def _folded(name: str) -> str:
    return name.strip().lower().replace("_", "").replace("-", "")


def _resembled(written: str, spellings: Mapping[str, str]) -> str:
    """Return the field that `written` misspells, shortens or extends, or ""."""
    folded, words = _folded(written), _words(written)
    if _SYNONYMS.get(folded, "") in spellings:
        return _SYNONYMS[folded]
    for spelling, name in spellings.items():
        field = _folded(spelling)
        part = folded in _words(spelling) or (spelling == name and field != "id" and field in words)
        if part or sorted(folded) == sorted(field) or difflib.SequenceMatcher(None, folded, field).ratio() >= 0.75:
            return name
    return ""


def _words(name: str) -> list[str]:
    return [word.lower() for word in _WORD.findall(name)]

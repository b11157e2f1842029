"""The stored form of Django's cache keys, and the patterns that match them."""

from __future__ import annotations

import hashlib
import re
from itertools import takewhile
from typing import Final

from coterie.actors.runtime.arguments import warn_once
from coterie.mesh.cache.bounds import MAX_KEY

KEPT: Final = MAX_KEY - 32  # bytes of a long key that precede its digest
_TOKEN: Final = re.compile(rb"\[(?P<negated>\^?)(?P<members>(?:\\.|[^\]]-.|[^\]])*+)\]?|[*?]|\\?(?P<literal>.)", re.DOTALL)
_MEMBER: Final = re.compile(rb"\\(.)|(.)-(.)|(.)", re.DOTALL)


def stored_key(key: bytes) -> bytes:
    return key if len(key) < MAX_KEY else key[:KEPT] + hashlib.sha256(key).digest()


def is_shortened(stored: bytes) -> bool:
    return len(stored) == MAX_KEY


def listable(cache: str, stored: list[bytes]) -> list[bytes]:
    """Return the keys that are stored whole, and warn about the others."""
    whole = [key for key in stored if not is_shortened(key)]
    if len(whole) < len(stored):
        warn_once(f"cache {cache!r}: `keys` leaves out keys of 1,024 bytes or more; use shorter ones")
    return whole


def escaped(text: str) -> str:
    """Return the pattern that matches only this text."""
    return re.sub(r"[*?[\\]", r"\\\g<0>", text)


class Pattern:
    """A pattern with `*`, `?`, `[a-z]`, `[^a]` and backslashes, which matches bytes.

    Attributes:
        beginning: The stored form of each matching key begins with it.
    """

    def __init__(self, pattern: bytes) -> None:
        tokens = list(_TOKEN.finditer(pattern))
        self.beginning = b"".join(takewhile(bool, (token["literal"] for token in tokens)))[:KEPT]
        parts = [b""]  # between the stars
        for token in tokens:
            if token[0] == b"*":
                parts.append(b"")
            else:
                parts[-1] += _expression(token)
        # The first match of a middle part is as good as any. Atomic groups keep many stars from taking exponential time.
        middle = b"".join(b"(?>.*?%b)" % part for part in parts[1:-1])
        end = b".*" + parts[-1] if len(parts) > 1 else b""
        self._expression = re.compile(parts[0] + middle + end, re.DOTALL)

    def matches(self, key: bytes) -> bool:
        return self._expression.fullmatch(key) is not None


def _expression(token: re.Match[bytes]) -> bytes:
    """Translate a token that matches one byte."""
    if token["literal"]:
        return re.escape(token["literal"])
    if token[0] == b"?":
        return b"."
    members = [b"".join(groups) for groups in _MEMBER.findall(token["members"])]
    if not members:
        return b"." if token["negated"] else b"(?!)"
    return b"[%b%b]" % (token["negated"], b"".join(rb"\x%02x-\x%02x" % (min(ends), max(ends)) for ends in members))

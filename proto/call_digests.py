"""Decides whether two calls with the same id are the same call.

The sender supplies a digest with each call, and the cluster keeps that of the first call beside its id.
A digest has the call's meaning. If a stored message, task or record makes the call, the digest also names that sender and its attempt.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

ID_LIFETIME: Final = 20 * 3_600_000  # An id lasts this many milliseconds from its first use. Daily work with a fixed id still runs.
UNKNOWN: Final = b""  # The calls of 0.11.0 and earlier have this digest, which matches any other.
_MEANING: Final = 8  # The first bytes stand for the meaning.
_SENDER: Final = 8  # The next bytes stand for the sender.
ATTEMPT: Final = 4  # The last bytes tell the sender's attempts apart.
MAX_SIZE: Final = _MEANING + _SENDER + ATTEMPT
SIZES: Final = (_MEANING, MAX_SIZE)


def call_digest(meaning: bytes, sender: str = "", attempt: bytes = b"") -> bytes:
    """Return a call's digest, which has 8 bytes, or 20 with a sender.

    Args:
        meaning: Any bytes that are equal exactly for equal calls.
        attempt: `ATTEMPT` bytes that differ in each attempt of the sender.
    """
    digest = blake2b(meaning, digest_size=_MEANING).digest()
    return digest + blake2b(sender.encode(errors="replace"), digest_size=_SENDER).digest() + attempt if sender else digest


def conflicts(first: bytes, second: bytes) -> bool:
    """Return whether the second call uses the first one's id for something else.

    This is a replicated rule. Another attempt of the same sender never conflicts, since it may put a new time into the same call.
    """
    if not first or not second or first[:_MEANING] == second[:_MEANING]:
        return False
    return not is_another_attempt(first, second)


def is_another_attempt(first: bytes, second: bytes) -> bool:
    """Return whether two attempts of one message, task or record have made the calls."""
    end = _MEANING + _SENDER
    return first[_MEANING:end] == second[_MEANING:end] and first[end:] != second[end:]

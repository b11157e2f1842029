"""Knows the stored message, task or record whose code is running.

Each place that runs such code begins an `Attempt`. Its calls name it in their digests, so that a later attempt may repeat their ids.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextvars import ContextVar, Token
from typing import Final

from coterie.actors.host_process.contexts import restore
from coterie.proto import call_digests


class Attempt:
    """One attempt at stored work, as a context manager. It can be used again.

    Args:
        describe: Returns a text that is the same in each attempt. It is called only when the running code sends something.
    """

    __slots__ = ("_describe", "_mark", "_token")

    def __init__(self, describe: Callable[[], str]) -> None:
        self._describe = describe
        self._mark = b""
        # The token is set inside the block. A thread or task that has outlived the block is no part of the attempt.
        self._token: Token[Attempt | None] | None = None

    def __enter__(self) -> None:
        self._mark = b""
        self._token = current.set(self)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        token, self._token = self._token, None
        assert token is not None
        restore(token, kind)

    @property
    def sender(self) -> str:
        return "" if self._token is None else self._describe()

    @property
    def mark(self) -> bytes:
        """Random bytes that tell this attempt from the others."""
        self._mark = self._mark or os.urandom(call_digests.ATTEMPT)
        return self._mark


# Pass this variable on to any new context in which the attempt's code continues.
current: Final[ContextVar[Attempt | None]] = ContextVar("coterie_attempt", default=None)
# A library that runs tasks itself adds a function, which returns the sender and the mark of the caller's attempt, or None.
OTHER_ATTEMPTS: Final[list[Callable[[], tuple[str, bytes] | None]]] = []


def current_sender() -> str:
    """Return a text for the stored work whose code is running, or else "".

    The text is the same in each attempt. Its first word is `message`, `task`, `job` or `record`.
    """
    attempt = current.get()
    return "" if attempt is None else attempt.sender


def later_sender() -> Callable[[], str]:
    """Return a function that gives this `current_sender`, even after the attempt.

    Only the attempts of actors' messages keep their text for so long.
    """
    attempt = current.get()
    return str if attempt is None or attempt._token is None else attempt._describe


def digest_of_caller(meaning: bytes) -> bytes:
    """Return the digest of a call with an id that the running code makes now."""
    attempt = current.get()
    if attempt is None:
        other = next(filter(None, (find() for find in OTHER_ATTEMPTS)), ("", b""))
        return call_digests.call_digest(meaning, *other)
    return call_digests.call_digest(meaning, attempt.sender, attempt.mark)

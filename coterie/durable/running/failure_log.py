"""Keeps the errors that no caller gets, so that a test can raise them.

Each link has its own log, which ends with it. So a test with a new node never sees the errors of an earlier one.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from coterie.sdk.link import Link, innermost

MAX_FAILURES: Final = 100  # The log of a link keeps at most this many failures, because each error keeps the frames of its call alive.


class Place(NamedTuple):
    """Identifies a message in all its attempts. Other calls have no topic."""

    actor: str
    key: str
    topic: str = ""
    seq: int = 0


class Failure(NamedTuple):
    error: BaseException
    began: float  # The failed call began at this time of `perf_counter`, in seconds.
    is_ask: bool = False  # If true, the message is an ask that will run again, so its caller may yet get a reply.


class FailureLog:
    def __init__(self) -> None:
        # This dict holds the latest failure of each message. Actors add the failures, and the test removes them.
        self.failures: dict[Place, Failure] = {}
        self.raised: set[Place] = set()  # The test has already seen an error of each of these messages.
        # This set holds the (actor, key) of each error that the test's latest wait has raised. The next wait retries their messages.
        self.to_retry: set[tuple[str, str]] = set()
        self.last_letter = 0  # The test has seen the dead letters up to this id.
        # The test can't tell whether these calls work or only wait. Each maps to the time of `monotonic` when it was first seen so.
        self.doubted: dict[object, float] = {}


class FailureLogs:
    def __init__(self) -> None:
        self.is_on = False  # Errors are kept only if this flag is set, which importing `coterie.testing` does.
        self._logs: dict[object, FailureLog] = {}

    def of(self, link: Link) -> FailureLog:
        inner = innermost(link)
        log = self._logs.setdefault(inner, new := FailureLog())  # `setdefault` is atomic, so all threads get the same log.
        if log is new:
            link.ended.on_done(lambda: self._logs.pop(inner, None))
        return log

    def add(self, link: Link, place: Place, failure: Failure) -> None:
        if self.is_on and len(failures := self.of(link).failures) < MAX_FAILURES:
            failures[place] = failure


FAILURE_LOGS: Final = FailureLogs()

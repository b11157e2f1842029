"""Keeps the errors that no caller gets, so that a test can raise them.

Each link has its own log, which ends with it. So a test with a new node never sees the errors of an earlier one.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from coterie.sdk.link import Link, innermost

MAX_FAILURES: Final = 100  # of one link. Each keeps the frames of its call alive


class Place(NamedTuple):
    """Identifies a message in all its attempts. Other calls have no topic."""

    actor: str
    key: str
    topic: str = ""
    seq: int = 0


class Failure(NamedTuple):
    error: BaseException
    began: float  # the call, by `perf_counter`
    is_ask: bool = False  # its message runs again, so its caller may yet get a reply


class FailureLog:
    def __init__(self) -> None:
        self.failures: dict[Place, Failure] = {}  # the latest of each message. Actors add them, and the test removes them
        self.raised: set[Place] = set()  # the test has seen an error of these
        self.to_retry: set[tuple[str, str]] = set()  # the actor and key of those that the latest wait has raised
        self.last_letter = 0  # the id up to which the test has seen the dead letters


class FailureLogs:
    def __init__(self) -> None:
        self.is_on = False  # only a process that imports `coterie.testing` keeps errors
        self._logs: dict[object, FailureLog] = {}

    def of(self, link: Link) -> FailureLog:
        inner = innermost(link)
        log = self._logs.setdefault(inner, new := FailureLog())  # atomic, so all threads get the same one
        if log is new:
            link.ended.on_done(lambda: self._logs.pop(inner, None))
        return log

    def add(self, link: Link, place: Place, failure: Failure) -> None:
        if self.is_on and len(failures := self.of(link).failures) < MAX_FAILURES:
            failures[place] = failure


FAILURE_LOGS: Final = FailureLogs()

"""Decides from their reports whether other voters can call this node. Pure code.

Raft can't tell, because a leader opens its connections itself. Only answers count as evidence. A voter that is dead, paused or
overloaded gives none, so it accuses nobody.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

CONFIRM: Final = 4.0  # A voter's failures count once the first and the latest are this many seconds apart.
VALID: Final = 15.0  # A report counts for this many seconds.


class Report(NamedTuple):
    """The result of another voter's attempt to connect to this node.

    Attributes:
        closed: The addresses at which it failed.
        suspect: Whether others fail to connect to that voter too.
    """

    closed: tuple[str, ...] = ()
    suspect: bool = False


class Verdict(NamedTuple):
    """The conclusion from all reports.

    Attributes:
        suspect: Most reports are failures, which may not be confirmed yet.
        warning: Names the voters and the addresses, once they are confirmed.
        heirs: A majority that can't call this node, and can work without it. Empty if there is none.
    """

    suspect: bool = False
    warning: str = ""
    heirs: tuple[str, ...] = ()


class _Evidence(NamedTuple):
    report: Report
    first: float  # This is the time of the first failure in the current series.
    latest: float


class Reachability:
    """The latest report of each other voter."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._evidence: dict[str, _Evidence] = {}

    def take(self, voter: str, report: Report, now: float) -> None:
        self._evidence = self._valid(now)
        before = self._evidence.get(voter)
        first = before.first if before is not None and before.report.closed else now
        self._evidence[voter] = _Evidence(report, first, now)

    def verdict(self, voters: Collection[str], now: float) -> Verdict:
        """Judge the reports of `voters`, which are all voters of the cluster."""
        known = {name: each for name, each in sorted(self._valid(now).items()) if name in voters}
        failed = {name: each for name, each in known.items() if each.report.closed}
        confirmed = {name: each.report for name, each in failed.items() if each.latest - each.first >= CONFIRM}
        if not _is_majority(confirmed, known):
            return Verdict(suspect=_is_majority(failed, known))
        addresses = sorted({address for report in confirmed.values() for address in report.closed})
        warning = (
            f"{', '.join(confirmed)} can't connect to {self._me} at {' and '.join(addresses)}, although its own connections work; "
            f"check the firewall for incoming connections of {self._me}, and the addresses that it advertises"
        )
        # If every host has the same firewall, no other leader would be better.
        heirs = tuple(name for name, report in confirmed.items() if not report.suspect)
        return Verdict(suspect=True, warning=warning, heirs=heirs if _is_majority(heirs, voters) else ())

    def _valid(self, now: float) -> dict[str, _Evidence]:
        return {name: each for name, each in self._evidence.items() if now - each.latest < VALID}


def _is_majority(some: Collection[str], whole: Collection[str]) -> bool:
    return 2 * len(some) > len(whole)

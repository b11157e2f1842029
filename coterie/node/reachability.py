"""Decides from their reports whether other voters can call this node. Pure code.

Raft can't tell, because a leader opens its connections itself. Only answers count as evidence. A voter that is dead, paused or
overloaded gives none, so it accuses nobody.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from coterie.actors.membership.messages import Member
from coterie.actors.quorum.topology import LIVE, META_CUT_OFF
from coterie.actors.replication.messages import Topology
from coterie.proto.formats import FORMAT_9

CONFIRM: Final = 4.0  # seconds between the first and the latest of a voter's failures before they count
VALID: Final = 15.0  # seconds for which a report counts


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
    first: float  # of the failures in a row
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


def replaces_leader(me: str, topology: Topology, members: Iterable[Member]) -> bool:
    """Return whether `me` should replace an older leader that a majority can't call.

    Before 0.6.0, such a leader does not hand over. Only one voter acts, so that the votes don't split.
    """
    older = topology.lacking(FORMAT_9)
    voters = {voter.id for voter in topology.voters}
    cut_off = voters & {each.id for each in members if each.state in LIVE and each.meta.get(META_CUT_OFF) == str(topology.term)}
    return topology.leader_id in older and _is_majority(cut_off, voters) and me == min(cut_off - older, default="")


def _is_majority(some: Collection[str], whole: Collection[str]) -> bool:
    return 2 * len(some) > len(whole)

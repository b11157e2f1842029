"""Decides from the digests of the replicas which one is odd. Pure code.

A *vote* is a replica's digest for a span of commands. An odd replica has no votes, and a replica loses them with its copy of the state.
`comparison` exchanges the reports, and stores the `Standing`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final

import msgspec

from coterie.state.digests import Span

# A replica keeps the first and the last few differences. Another one that was away may have a vote only on later ones.
KEPT_DIFFERENCES: Final = 8

Votes = dict[Span, int]


class Standing(msgspec.Struct, frozen=True):
    """What a replica knows about its copy of the state. It survives a restart.

    Attributes:
        copy: A random name, which changes when the copy is replaced or kept.
        epoch: See `Span`. A later one ends this standing.
        votes_after: The last command that existed when this copy came from another replica. Up to it, a vote would only be an echo.
        odd: Why this replica is odd, or "".
        differences: Its votes on the spans for which another replica has another digest.
        recent: Its last digests before a clean stop. A start replays few commands, and the others may still need these votes.
        overruled: The copies against which an operator has kept this one.
    """

    copy: str
    epoch: int = 0
    votes_after: int = 0
    odd: str = ""
    differences: Votes = {}
    recent: Votes = {}
    overruled: tuple[str, ...] = ()

    def votes(self, digests: Votes) -> Votes:
        """Return the digests that count, and the votes in open differences."""
        known = self.recent | digests
        own = {span: digest for span, digest in known.items() if span.first > self.votes_after and span.epoch == self.epoch}
        return own | self.differences


class Report(msgspec.Struct, frozen=True):
    """The answer of a replica to another one.

    Attributes:
        applied: The last command that it has digested.
        is_ready: Whether it has caught up, is undamaged, and isn't about to replace its files.
        votes: On the spans in the question, and in its own open differences.
        votes_after: See `Standing`.
    """

    copy: str
    applied: int = 0
    is_odd: bool = False
    is_ready: bool = True
    votes: Votes = {}
    overruled: tuple[str, ...] = ()
    votes_after: int = 0


def judged(me: str, standing: Standing, votes: Votes, reports: Mapping[str, Report], voters: Collection[str]) -> Standing:
    """Return the standing after one round of questions.

    Args:
        votes: This replica's own.
        reports: The answers of this round. Each question has named all of `standing.differences`.
    """
    if standing.odd:
        return standing
    counted = _counted(standing, reports, voters)
    for name, report in counted.items():
        if standing.copy in report.overruled:
            return msgspec.structs.replace(standing, odd=f"an operator has chosen the state of {name}", overruled=())
    ballots = {name: report.votes for name, report in counted.items()}
    independent = _independent(standing, counted)
    outvoted = _outvoted(independent | ({me: votes} if me in voters else {}), len(voters))
    # A replica that is outvoted elsewhere convicts nobody. Otherwise three differences could stop all three replicas.
    trusted = {name: each for name, each in independent.items() if name not in outvoted}
    for span, digest in standing.differences.items():
        majority = _majority(span, trusted, len(voters))
        if majority and trusted[majority[0]][span] != digest:
            why = f"it wrote other data than {' and '.join(majority)} for the commands {span.first:,} to {span.last:,}"
            return msgspec.structs.replace(standing, odd=why, overruled=())
    found = {span: votes[span] for each in ballots.values() for span in _differing(votes, each)}
    if not reports.keys() >= set(voters) - {me}:  # A voter that has not answered may still differ.
        found |= standing.differences
    elif found:  # The first difference is kept, because it tells which copies are independent.
        found |= dict(sorted(standing.differences.items())[:1])
    spans = sorted(found)
    del spans[KEPT_DIFFERENCES:-KEPT_DIFFERENCES]
    return msgspec.structs.replace(standing, differences={span: found[span] for span in spans})


def undecided(me: str, standing: Standing, reports: Mapping[str, Report], voters: Collection[str]) -> list[str]:
    """Return the voters that differ from this replica, if nobody can tell who is odd."""
    if standing.odd:
        return []
    counted = _counted(standing, reports, voters)
    everybody = _independent(standing, counted) | ({me: standing.differences} if me in voters else {})
    outvoted = _outvoted(everybody, len(voters))
    trusted = {name: each for name, each in everybody.items() if name not in outvoted}
    open_spans = {span: digest for span, digest in standing.differences.items() if not _majority(span, trusted, len(voters))}
    return sorted(name for name, each in counted.items() if _differing(open_spans, each.votes))


def kept(standing: Standing, copy: str, reports: Mapping[str, Report]) -> Standing:
    """Return the standing of a replica that an operator has chosen.

    It overrules each replica that isn't known to agree with it in all differences.
    """
    others = [report.copy for report in reports.values() if not standing.differences.items() <= report.votes.items() or standing.odd]
    return Standing(copy, standing.epoch, standing.votes_after, overruled=tuple(others))


def replace_obstacle(me: str, reports: Mapping[str, Report], voters: Collection[str]) -> str:
    """Return why the other replicas can't give this one a good copy, or ""."""
    others = sorted(set(voters) - {me})
    quorum = len(voters) // 2 + 1
    if len(others) < quorum:
        return "the other voters are too few to form a quorum without it; add a replica first"
    ready = [name for name in others if name in reports and reports[name].is_ready]
    if len(ready) < quorum:
        late = ", ".join(name for name in others if name not in ready)
        return f"the quorum needs it while {late} is down, damaged, catching up or being replaced; try again when that has ended"
    sources = [name for name in ready if not reports[name].is_odd]
    if not sources:
        return "all other voters are odd, so none could supply the data; replace those instead"
    for name in sources:
        if rivals := [other for other in sources if _differing(reports[name].votes, reports[other].votes)]:
            return f"{name} and {rivals[0]} differ too; first choose a replica with `coterie replace --keep` on its host"
    return ""


def _counted(standing: Standing, reports: Mapping[str, Report], voters: Collection[str]) -> dict[str, Report]:
    return {name: each for name, each in reports.items() if name in voters and not each.is_odd and each.copy not in standing.overruled}


def _independent(standing: Standing, counted: Mapping[str, Report]) -> dict[str, Votes]:
    """Return the votes of the copies from before the first open difference.

    A later copy would agree with its source from then on, whether that is right or not.
    """
    began = min(standing.differences, default=None)
    return {name: each.votes for name, each in counted.items() if began is None or each.votes_after < began.first}


def _differing(ours: Votes, theirs: Votes) -> list[Span]:
    return [span for span, digest in theirs.items() if ours.get(span, digest) != digest]


def _majority(span: Span, ballots: Mapping[str, Votes], voters: int) -> list[str]:
    """Return the voters that agree about a span, if they are a majority of all."""
    for digest, count in Counter(each[span] for each in ballots.values() if span in each).items():
        if count > voters // 2:
            return sorted(name for name, each in ballots.items() if each.get(span) == digest)
    return []


def _outvoted(ballots: Mapping[str, Votes], voters: int) -> set[str]:
    outvoted: set[str] = set()
    for span in _disputed(ballots.values()):
        if majority := _majority(span, ballots, voters):
            outvoted |= {name for name, each in ballots.items() if span in each and name not in majority}
    return outvoted


def _disputed(ballots: Iterable[Votes]) -> set[Span]:
    first: Votes = {}
    return {span for each in ballots for span, digest in each.items() if first.setdefault(span, digest) != digest}

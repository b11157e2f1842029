"""Keeps the warnings of a node, and carries them to the leader's status.

A member sends all its warnings to the leader in one call, when they change and every `REPEAT` seconds while it has any.
So a healthy member sends one empty report to each new leader and nothing else, and a status never waits for a member.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final, NamedTuple

from coterie import __version__
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.proto import warning_kinds
from coterie.proto.formats import OLDEST_PEER
from coterie.proto.status_warnings import NO_WARNING, StatusWarning
from coterie.proto.versions import release_of, unsupported
from coterie.transport.logs import Log

RECENT: Final = 900.0  # An event counts as recent for this many seconds. The alerts in deploy/prometheus cover the same period.
REPEAT: Final = 5.0  # A report with the same warnings is repeated after this many seconds.
VALID: Final = 3 * REPEAT  # The leader shows a report for this many seconds.
MOST_WARNINGS: Final = 10  # The leader's status shows at most this many warnings of one member.
MOST_CHARACTERS: Final = 1000  # A member's warning is cut to this many characters.
MOST_REPORTS: Final = 1000  # A node keeps the reports of at most this many members.


def old_members(topology: Topology) -> dict[str, str]:
    """Return {id: refusal} for the members that run an unsupported version."""
    return {
        name: unsupported(f"the node {name}", release_of(topology.reads[name]), __version__)
        for name in sorted(topology.lacking(OLDEST_PEER))
    }


class Problems:
    """The problems that need an operator. Each is logged, shown and measured.

    Not thread-safe.

    Args:
        measure(kind, present): Sets the metric.
    """

    def __init__(self, log: Log, measure: Callable[[str, bool], object]) -> None:
        self._log, self._measure = log, measure
        # This dict maps a kind of problem to its text and the time at which it ends by itself.
        self._present: dict[str, tuple[StatusWarning, float]] = {}

    def set(self, kind: str, text: StatusWarning, until: float = math.inf) -> None:
        """Begin or update a problem. An empty `text` ends it."""
        if not text:
            self._present.pop(kind, None)
        else:
            if kind not in self._present:  # Only the beginning is logged, since the text may contain a number that changes all the time.
                self._log.warning("%s", text)
            self._present[kind] = text, until
        self._measure(kind, bool(text))

    def warnings(self, now: float) -> list[StatusWarning]:
        """Return the texts. Call this regularly, so that problems end in time."""
        for kind in [kind for kind, (_, until) in self._present.items() if until <= now]:
            self.set(kind, NO_WARNING)
        return [text for text, _ in self._present.values()]


class RecentWarnings:
    """Stores warnings about past events for `RECENT` seconds. Not thread-safe."""

    def __init__(self) -> None:
        self._warnings: dict[str, tuple[float, StatusWarning]] = {}  # This dict maps a subject to the time and the text of its warning.
        self._counts: dict[str, int] = {}

    def happened(self, subject: str, text: StatusWarning, now: float) -> None:
        """Warn about an event. Replaces the last warning about the same `subject`."""
        self._warnings[subject] = (now, text)

    def counted(self, subject: str, count: int, text: StatusWarning, now: float) -> None:
        """Warn if `count` has grown since the last call."""
        if count > self._counts.get(subject, 0):
            self._counts[subject] = count
            self.happened(subject, text.wrapped(f"{count} "), now)

    def warnings(self, now: float) -> list[StatusWarning]:
        self._warnings = {subject: warning for subject, warning in self._warnings.items() if now - warning[0] < RECENT}
        return [text for _, text in self._warnings.values()]


def shortened(warnings: Sequence[StatusWarning]) -> tuple[StatusWarning, ...]:
    """Limit the number and the length of a member's warnings."""
    if len(warnings) > MOST_WARNINGS:
        more = len(warnings) - MOST_WARNINGS + 1
        warnings = [
            *warnings[: MOST_WARNINGS - 1],
            warning_kinds.MORE_OF_MEMBER(f"{more:,} more warnings, which the status at its own address shows", stands_for=more),
        ]
    return tuple(
        StatusWarning(_cut(warning), warning.facts._replace(text=_cut(warning.facts.text), detail=_cut(warning.facts.detail)))
        for warning in warnings
    )


def _cut(text: str) -> str:
    text = text.encode(errors="backslashreplace").decode()  # A path or an exception may contain surrogates, which protobuf refuses.
    return text if len(text) <= MOST_CHARACTERS else text[: MOST_CHARACTERS - 1] + "…"


class MemberWarnings:
    """The warnings that other members have sent to this node. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # This dict maps a member to its warnings and the time at which they expire.
        self._reports: dict[str, tuple[tuple[StatusWarning, ...], float]] = {}

    def take(self, member: str, warnings: Sequence[StatusWarning], failed: bool, now: float) -> None:
        """Replace the warnings of a member.

        Args:
            failed: Whether the member has failed. Its process may end now, so its report stays longer: it says why the member is gone.
        """
        with self._lock:
            self._reports = {name: report for name, report in self._reports.items() if name != member and now < report[1]}
            if warnings and len(self._reports) < MOST_REPORTS:
                self._reports[member] = shortened(warnings), now + (RECENT if failed else VALID)

    def warnings(self, members: Collection[str], known: Collection[str], now: float) -> list[StatusWarning]:
        """Return the warnings of `members`, without the texts that are `known` already."""
        with self._lock:
            reports = sorted(self._reports.items())
        return [
            text.reported_by(member)
            for member, (texts, until) in reports
            if member in members and now < until
            for text in texts
            if text not in known
        ]


class _Sent(NamedTuple):
    term: int
    warnings: tuple[StatusWarning, ...]
    time: float
    call: LightFuture


class WarningSender:
    """Decides when this node sends its warnings to other nodes. Not thread-safe.

    Args:
        send(address, warnings, failed): Makes the call, and returns its future.
    """

    def __init__(self, send: Callable[[str, Sequence[StatusWarning], bool], LightFuture]) -> None:
        self._send = send
        self._sent: dict[str, _Sent] = {}  # This dict holds the latest report to each address.

    def update(self, addresses: Iterable[str], term: int, warnings: Sequence[StatusWarning], failed: bool, now: float) -> None:
        """Send the warnings to those of `addresses` that need them."""
        texts, before, self._sent = shortened(warnings), self._sent, {}
        for address in addresses:
            last = before.get(address)
            if last is None or _is_due(last, term, texts, now):
                last = _Sent(term, texts, now, self._send(address, texts, failed))
            self._sent[address] = last


def _is_due(last: _Sent, term: int, warnings: tuple[StatusWarning, ...], now: float) -> bool:
    if not last.call.done:  # A second call could overtake the unfinished one.
        return False
    if (term, warnings) != (last.term, last.warnings):
        return True
    # An empty report that failed is not repeated, since the warnings before it expire.
    return bool(warnings) and now >= last.time + REPEAT

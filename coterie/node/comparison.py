"""Compares this replica's digests with the others', and keeps its standing.

`verdicts` has the decisions. A thread of its own asks the other replicas, and writes the file.
That file lies in the buffer's directory, so it moves aside with the copy of the state that it describes.
"""

from __future__ import annotations

import contextlib
import secrets
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec
import pykka

from coterie.actors.disk.data_dir import write_durably
from coterie.actors.errors import CoterieError, InvalidRequest
from coterie.actors.raft.log import FORCED_TERMS
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.node.maintenance.own_files import STANDING_FILE
from coterie.node.messages import Compared
from coterie.node.verdicts import Report, Standing, Votes, judged, kept, replace_obstacle, undecided
from coterie.state.digests import Digests, Span

PAUSE: Final = 1.0  # Two rounds of questions are this many seconds apart.
IDLE_PAUSE: Final = 5.0  # Rounds are this many seconds apart while there is nothing new to compare.
PATIENCE: Final = 2.0  # A replica has this many seconds to answer.
MOST_SPANS: Final = 512  # A question includes at most this many new spans.
RECENT_SPANS: Final = 16  # The digests of this many recent spans survive a clean stop.


class Comparison:
    """The comparison of one node. Thread-safe.

    Args:
        ask(address, question, timeout): Calls `answer` on another node. Returns a future.
        is_ready: Returns whether this node has caught up and is undamaged.
        report: Sends a message to the supervisor.
    """

    def __init__(
        self,
        node: str,
        ask: Callable[[str, bytes, float], LightFuture],
        topology: Callable[[], Topology],
        is_ready: Callable[[], bool],
        report: Callable[[Compared], object],
    ) -> None:
        self._node = node
        self._ask = ask
        self._topology = topology
        self._is_ready = is_ready
        self._report = report
        self.digests = Digests()
        self._standing = Standing(secrets.token_hex(8))
        self._saved: Standing | None = None
        self._path: Path | None = None
        self._lock = threading.Lock()  # A round or an operator's request holds this lock while it runs.
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"{node}/comparison", daemon=True)
        self._copied_at = 0  # This is the last `Digests.copied_at` that the standing reflects.
        self._compared: dict[str, int] = {}  # This dict maps a replica to the command up to which we have compared our digests with it.
        self._reports: dict[str, Report] = {}  # This dict holds the last report of each replica.
        self._reported = Compared()
        self._is_leaving = False

    def load(self, buffer_path: Path, term: int) -> None:
        """Read the standing of the last run. Call it before Raft starts."""
        self._path = buffer_path / STANDING_FILE
        # Without the file, the next command that writes other data shows the difference again.
        with contextlib.suppress(OSError, ValueError, msgspec.DecodeError):
            self._standing = self._saved = msgspec.msgpack.decode(self._path.read_bytes(), type=Standing)
        self._renew(term)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        self._stop.set()
        if self._thread.is_alive():
            self._thread.join(2 * PATIENCE)
        self._path = None  # Nothing may write the file now, because the directory may soon belong to the next start.

    @property
    def odd(self) -> str:
        """Why this replica is odd, or ""."""
        return self._standing.odd

    def answer(self, question: bytes) -> bytes:
        """Return the `Report` for another replica. Never blocks."""
        try:
            spans = msgspec.msgpack.decode(question, type=list[Span])
        except msgspec.DecodeError as error:
            raise InvalidRequest(f"the spans to compare are not valid: {error}") from None
        standing = self._standing
        digests = self.digests.known()
        # The votes of a copy that has just been replaced must not count until the next round drops them.
        is_current = self.digests.copied_at == self._copied_at
        votes = standing.votes({span: digests[span] for span in spans if span in digests}) if is_current else {}
        applied = next(reversed(digests)).last if digests else 0
        is_ready = self._is_ready() and not self._is_leaving
        report = Report(standing.copy, applied, bool(standing.odd), is_ready, votes, standing.overruled, standing.votes_after)
        return msgspec.msgpack.encode(report)

    # -- operators' requests, which block and raise InvalidRequest --------------------------------------------------------------

    def permit_replacement(self) -> None:
        """Check that the others can give this node a good copy, and stop supplying them."""
        with self._lock:
            if self._is_leaving:
                return
            self._is_leaving = True  # The flag is set before the check, so that two replicas can't each count on the other.
            topology = self._topology()
            if obstacle := replace_obstacle(self._node, self._collect(topology, {}), _voters(topology)):
                self._is_leaving = False
                raise InvalidRequest(f"{self._node} keeps its files, because {obstacle}")

    def keep(self) -> list[str]:
        """Make this replica's state the right one. Returns the replicas that become odd."""
        with self._lock:
            topology = self._topology()
            if not (self._standing.odd or self._standing.differences):
                raise InvalidRequest(f"{self._node} knows of no replica that differs from it, or it is in the majority; see coterie status")
            if self._node not in _voters(topology) or self._is_leaving or not self._is_ready():
                raise InvalidRequest(
                    f"{self._node} is no voter, is damaged, or is catching up, so it can't supply the data; see coterie status. "
                    "An odd replica that the leader's log has left behind never catches up; only `coterie recover` keeps its state"
                )
            reports = self._collect(topology, {})
            if silent := sorted(_voters(topology) - reports.keys() - {self._node}):
                raise InvalidRequest(f"{', '.join(silent)} did not answer, so nothing was changed; start it, or remove it from the quorum")
            standing = kept(self._standing, secrets.token_hex(8), reports)
            try:
                self._save(standing)
            except OSError as error:
                raise InvalidRequest(f"{self._path} can't be written ({error.strerror}), so nothing was changed; check that disk") from None
            self._standing = standing
            self._tell(topology)
            return sorted(name for name, report in reports.items() if report.copy in standing.overruled)

    # -- rounds -----------------------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        self._tell(self._topology())
        idle_until = 0.0
        while not self._stop.wait(PAUSE):
            with self._lock:
                topology = self._topology()
                self._renew(topology.term)
                if self.digests.in_use and topology.in_quorum and (self._has_news(topology) or time.monotonic() >= idle_until):
                    idle_until = time.monotonic() + IDLE_PAUSE
                    self._compare(topology)
                self._tell(topology)
        with self._lock:
            self._renew(0)
            recent = list((self._standing.recent | self.digests.known()).items())[-RECENT_SPANS:]
            self._standing = msgspec.structs.replace(self._standing, recent=dict(recent))
            self._try_to_save()

    def _renew(self, term: int) -> None:
        """Begin a new standing if the copy or the history of the cluster is another one."""
        epoch = max(term // FORCED_TERMS, self._standing.epoch)
        copied_at = self.digests.copied_at
        if (epoch, copied_at) != (self._standing.epoch, self._copied_at):
            self._standing = Standing(secrets.token_hex(8), epoch, copied_at)
            self._copied_at = copied_at
            self._reports = {}

    def _peers(self, topology: Topology) -> dict[str, str]:
        """Return {replica: gRPC address}. A node of go-cluster has no such address."""
        return {name: address for name, address in topology.grpc_addr.items() if name in topology.servers and name != self._node}

    def _has_news(self, topology: Topology) -> bool:
        latest = self.digests.latest
        is_ahead = latest is not None and any(self._compared.get(name, 0) < latest[0].last for name in self._peers(topology))
        return is_ahead or bool(self._standing.differences)

    def _compare(self, topology: Topology) -> None:
        votes = self._standing.votes(self.digests.known())
        reports = self._collect(topology, votes)
        if self.digests.copied_at == self._copied_at:
            self._reports |= reports
            self._standing = judged(self._node, self._standing, votes, reports, _voters(topology))

    def _collect(self, topology: Topology, votes: Votes) -> dict[str, Report]:
        """Ask each replica about the open differences, and about the new votes."""
        asked = {}
        for name, address in self._peers(topology).items():
            compared = self._compared.get(name, 0)
            spans = [span for span in votes if span.last > compared][:MOST_SPANS]
            question = msgspec.msgpack.encode([*spans, *self._standing.differences])
            with contextlib.suppress(CoterieError):
                asked[name] = self._ask(address, question, PATIENCE), max((span.last for span in spans), default=compared)
        reports = {}
        until = time.monotonic() + PATIENCE
        for name, (answer, last) in asked.items():
            # The status already reports a replica that doesn't answer.
            with contextlib.suppress(CoterieError, pykka.Timeout, msgspec.DecodeError):
                report = msgspec.msgpack.decode(answer.get(timeout=max(0.01, until - time.monotonic())), type=Report)
                reports[name] = report
                self._compared[name] = max(self._compared.get(name, 0), min(last, report.applied))
        return reports

    def _tell(self, topology: Topology) -> None:
        standing = self._standing
        self._try_to_save()
        outcome = Compared(standing.odd, tuple(undecided(self._node, standing, self._reports, _voters(topology))))
        if outcome != self._reported:
            self._reported = outcome
            self._report(outcome)

    def _try_to_save(self) -> None:
        if self.digests.in_use or self._saved is not None:
            with contextlib.suppress(OSError):  # The next round tries to save again.
                self._save(self._standing)

    def _save(self, standing: Standing) -> None:
        if standing != self._saved and (path := self._path) is not None:
            write_durably(path, msgspec.msgpack.encode(standing))
            self._saved = standing


def odd_in(buffer_path: Path) -> str:
    """Return why the replica of a stopped node is odd, or ""."""
    with contextlib.suppress(OSError, ValueError, msgspec.DecodeError):
        return msgspec.msgpack.decode((buffer_path / STANDING_FILE).read_bytes(), type=Standing).odd
    return ""


def _voters(topology: Topology) -> set[str]:
    return {voter.id for voter in topology.voters}

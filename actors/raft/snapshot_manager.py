"""Installs and sends snapshots, and compacts the log.

The Raft actor calls `SnapshotManager` between the steps of its core. The state machine installs a snapshot before the core learns of it
(see "snapshots" in `follower`). While a follower receives a snapshot, the log is not compacted, because the follower needs the entries
after the snapshot (hashicorp/consul issue 9609). Afterwards the log keeps those entries until the follower has caught up.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any, Final

import pykka

from coterie.actors.disk.removal import remove_what_fits
from coterie.actors.errors import CoterieError, DiskFull, Overloaded
from coterie.actors.raft.compaction import MARKS_OF_AGE, Compaction
from coterie.actors.raft.core import RaftCore
from coterie.actors.raft.log import RaftLog, SnapshotMark
from coterie.actors.raft.log_format import pack_mark
from coterie.actors.raft.messages import InstallRoster, InstallSnapshot, MakeDurable, SnapshotArrived, SnapshotSent, StateMachineMessage
from coterie.actors.raft.ready import Ready
from coterie.actors.raft.settings import Settings
from coterie.actors.raft.snapshot_transfer import FREE_SPACE, Incoming, Outgoing
from coterie.actors.runtime import LightFuture, WhenDone
from coterie.proto.raft_codec import decode_configuration
from coterie.proto.raft_messages import GO_SNAPSHOT, OTHER_FORM, Header, SnapshotResponse
from coterie.transport.limits import Complaints, Counters
from coterie.transport.logs import Log
from coterie.transport.raft_server import ReplyHandle
from coterie.transport.tls import Tls

MAKE_ROOM_PATIENCE: Final = 1.0  # On a full disk, the Raft actor waits this many seconds for the state machine, before it removes entries.
SQUEEZE_PAUSE: Final = 0.5  # While the disk lacks space, checks are this many seconds apart.
STEP_PAUSE: Final = 0.05  # The steps of a compaction are this many seconds apart, so that they do not delay appends.
LOOK_ENTRIES: Final = 64  # The manager checks whether to compact when the log has grown by this many entries, or by LOOK_BYTES.
LOOK_BYTES: Final = 1 << 20
CATCH_UP_PATIENCE: Final = 600.0  # For this many seconds after a follower's snapshot, the log keeps the entries that the follower lacks.

NO_ROOM: Final = "this node keeps its old state, because the leader's snapshot does not fit on its disk"
# This counter is for snapshots that came from a program other than go-cluster, or had the wrong form.
REFUSED: Final = "snapshots of hashicorp/raft refused"


class ForeignSnapshots:
    """Handles the snapshots of Go leaders, which contain only the roster.

    This class refuses such a snapshot if the log lacks its last entry. A subclass may get the missing data from other servers instead.

    Args:
        core: Returns this server's core.
        stored_term: Returns the term that is on this server's disk.
        install: Asks the state machine to install a snapshot, and reports the outcome to the leader.
        when_done: `Actor.when_done` of the Raft actor.
    """

    def __init__(
        self,
        core: Callable[[], RaftCore],
        stored_term: Callable[[], int],
        install: Callable[[Any, ReplyHandle, SnapshotMark], LightFuture | None],
        when_done: WhenDone,
        complain: Complaints,
        notes: Log,
    ) -> None:
        self._core, self._stored_term, self._install, self._when_done = core, stored_term, install, when_done
        self._complain, self._notes = complain, notes

    @property
    def waits_for(self) -> str:
        """Why this server cannot continue, or "" if it can."""
        return ""

    def arrived(self, handle: ReplyHandle, sender: str, mark: SnapshotMark, content: IO[bytes]) -> None:
        with content:
            if self._core().has_entry(mark.index, mark.term):
                self._core().installed(handle, mark, time.monotonic())
            else:
                self._complete(handle, sender, mark, content)

    def _complete(self, handle: ReplyHandle, sender: str, mark: SnapshotMark, content: IO[bytes]) -> None:
        self._refuse(handle, sender, f"{OTHER_FORM} 1: it contains no topics, and this server cannot get them from another one")

    def _refuse(self, handle: ReplyHandle, sender: str, reason: str) -> None:
        self._complain(REFUSED, sender, reason)
        self._core().not_installed(handle, reason, time.monotonic())


class SnapshotManager:
    """The snapshots and the compaction of one Raft server. Set `core` before use.

    Args:
        directory: The directory for incoming snapshots, see `Incoming`.
        ask: Sends a request to the state machine. Returns None if there is no state machine yet.
        tell: Sends a message to the Raft actor, from any thread.
        before_squeeze: Called with an index, before a lack of disk space removes the entries up to it.
    """

    core: RaftCore

    def __init__(
        self,
        name: str,
        log: RaftLog,
        settings: Settings,
        directory: Path | None,
        ask: Callable[[StateMachineMessage], LightFuture | None],
        tell: Callable[[SnapshotArrived | SnapshotSent], object],
        when_done: WhenDone,
        notes: Log,
        tls: Tls | None,
        foreign_snapshots: Callable[..., ForeignSnapshots] = ForeignSnapshots,
        owner_only: bool = False,
        before_squeeze: Callable[[int], object] = lambda index: None,
    ) -> None:
        self._log, self._ask, self._when_done, self._notes = log, ask, when_done, notes
        self._before_squeeze = before_squeeze
        self._counts = Counters()
        complain = Complaints(f"{name}/raft", self._counts)
        self._foreign = foreign_snapshots(lambda: self.core, lambda: log.hard_state().term, self._install, when_done, complain, notes)
        self._incoming = Incoming(directory, lambda *what: tell(SnapshotArrived(*what)), self._counts.add, notes)
        self.begins, self.data, self.decided = self._incoming.begins, self._incoming.data, self._incoming.decided
        self._outgoing = Outgoing(name, log, ask, lambda *what: tell(SnapshotSent(*what)), notes, tls, owner_only)
        self._compaction = Compaction(
            settings.trailing_entries, settings.trailing_bytes, log.first_index, log.last_index, settings.trailing_age
        )
        self._age_pause, self._look_at = settings.trailing_age / MARKS_OF_AGE, 0.0
        self._asking = False
        self._looked_at = (0, 0)  # This holds the log's last index and bytes at the latest check.
        self._step_at: float | None = None
        self._squeezes = False  # A lack of room has caused the current compaction. Its first steps may have ended that lack.
        # This maps each follower that got a snapshot to the time until which the log waits for it.
        self._catching_up: dict[str, float] = {}
        self._no_room = (0, "")  # This holds the last index of a snapshot that did not fit on the disk, and the warning about it.

    def close(self) -> None:
        self._incoming.close()
        self._outgoing.close()

    @property
    def waits_for(self) -> str:
        """See `RaftView`."""
        index, warning = self._no_room
        return warning if self.core.commit < index else self._foreign.waits_for

    def counters(self) -> dict[str, int]:
        return self._counts.snapshot()

    # -- snapshots ---------------------------------------------------------------------------------------------------------------

    def arrived(self, message: SnapshotArrived) -> None:
        """Install a snapshot that the core has accepted."""
        handle, request, content, problem = message
        now = time.monotonic()
        if content is None:
            if problem.endswith(FREE_SPACE):
                self._no_room = (request.last_index, f"{NO_ROOM}: {problem}")
            self.core.not_installed(handle, problem, now)
            return
        configuration = decode_configuration(request.configuration)
        mark = SnapshotMark(request.last_index, request.last_term, request.configuration_index, configuration)
        if mark.index <= self.core.applied:
            content.close()
            self.core.installed(handle, mark, now)
        elif request.snapshot_version == GO_SNAPSHOT:
            self._foreign.arrived(handle, request.header.id, mark, content)
        else:
            self._notes.info("installing a snapshot up to entry %d from %s", mark.index, request.header.id)
            self._install(InstallSnapshot(content, mark.index, mark.term, pack_mark(mark)), handle, mark)

    def _install(self, question: InstallSnapshot | InstallRoster, handle: ReplyHandle, mark: SnapshotMark) -> LightFuture | None:
        """Ask the state machine to install a snapshot, and tell the leader the outcome.

        Returns:
            The future of that request, or None if there is no state machine.
        """
        asked = self._ask(question)
        if asked is None:
            if isinstance(question, InstallSnapshot):
                question.content.close()
            self.core.not_installed(handle, "this server has no state machine yet; try again in a moment", time.monotonic())
            return None
        self._when_done(asked, lambda asked: self._installed(handle, mark, asked.error))
        return asked

    def _installed(self, handle: ReplyHandle, mark: SnapshotMark, error: BaseException | None) -> None:
        now = time.monotonic()
        if error is None:
            self._no_room = (0, "")
            self.core.installed(handle, mark, now)
            return
        if isinstance(error, DiskFull):
            self._no_room = (mark.index, f"{NO_ROOM}: {error}")
        # A new or repaired node may just be storing its own first copy of the shared state. The leader retries.
        note = self._notes.info if isinstance(error, Overloaded) else self._notes.error
        note("could not install a snapshot up to entry %d: %s", mark.index, error)
        self.core.not_installed(handle, str(error) if isinstance(error, CoterieError) else "the state machine failed to install it", now)

    def replace_log(self, mark: SnapshotMark) -> None:
        """Reset the log to the end of a snapshot that the state machine has installed."""
        self._log.reset(mark)
        self._compaction.replaced(self._log.first_index, self.core.log.total_bytes)

    def send(self, ready: Ready, header: Header, where: Callable[[str], str]) -> None:
        """Send the snapshots of a Ready.

        Args:
            where: Returns the current address of a peer, which may have moved.
        """
        for request in ready.snapshots:
            self._catching_up[request.peer] = math.inf
            self._outgoing.send(request._replace(address=where(request.peer) or request.address), header)

    def sent(self, message: SnapshotSent) -> None:
        peer, _, _, answer = message
        if isinstance(answer, SnapshotResponse) and answer.success:
            self._catching_up[peer] = time.monotonic() + CATCH_UP_PATIENCE
        else:
            self._catching_up.pop(peer, None)
        self.core.snapshot_sent(*message, time.monotonic())

    # -- compaction --------------------------------------------------------------------------------------------------------------

    def look(self) -> None:
        """If the log is due for compaction, ask the state machine what it has on disk."""
        last, size = self.core.last_index, self.core.log.total_bytes
        # Free pages of the buffer can lift the level of a spent reserve, but the log can't grow into them.
        squeezed = self._compaction.squeezed = self.core.room > 0 or self.core.spent
        pause = SQUEEZE_PAUSE if squeezed else self._age_pause
        now = time.monotonic() if pause else 0.0
        grown = last - self._looked_at[0] >= LOOK_ENTRIES or size - self._looked_at[1] >= LOOK_BYTES
        if not grown and (not pause or now < self._look_at):
            return
        self._looked_at, self._look_at = (last, size), now + pause
        self._compaction.appended(last, size, now)
        self._forget_caught_up()
        if self._asking or not self._compaction.wanted(self.core.commit):
            return
        asked = self._ask(MakeDurable())
        if asked is not None:
            self._asking = True
            self._when_done(asked, lambda asked: self._durable(0 if asked.error is not None else asked.get()))

    def _durable(self, index: int) -> None:
        self._asking = False
        # After a snapshot the state machine may be ahead of `handed_out`. The core still has to read the later entries from the log.
        index = min(index, self.core.handed_out)
        self._squeezes = self._compaction.squeezed
        if self._squeezes:
            index = min(index, self.core.followers_have())
        # The limit is what the state machine has synced, and not what it has applied. The buffer writer stores applied entries later,
        # and a power failure can undo its last transactions. A restart then reads those entries from the log again. If we had removed
        # them because they were applied, this node would have their records in neither place.
        self._compaction.allowed(index, self.core.commit)
        self._step_at = time.monotonic()

    def compact(self, now: float) -> float | None:
        """Do the next step of the compaction if it is due.

        Returns:
            The time of the following step, or None if the compaction is finished.
        """
        if self._step_at is None or now < self._step_at:
            return self._step_at
        index = self._compaction.step()
        if index is None:
            self._step_at = None
        elif self._outgoing.under_way or self._is_awaited(index):
            self._step_at = now + 1.0
        else:
            if self._squeezes:
                self._before_squeeze(index)
            with contextlib.suppress(DiskFull):
                self._remove_up_to(index)
            self._step_at = now + STEP_PAUSE
        return self._step_at

    def _is_awaited(self, index: int) -> bool:
        """Return whether a follower needs this entry to catch up after its snapshot."""
        self._forget_caught_up()
        return any(self.core.followers[peer].match < index for peer in self._catching_up)

    def _forget_caught_up(self) -> None:
        for peer, until in list(self._catching_up.items()):
            progress = self.core.followers.get(peer)
            gives_up = self._compaction.squeezed or until < time.monotonic()
            if gives_up or progress is None or not progress.connected or self._compaction.keeps(progress.match + 1, self.core.commit):
                del self._catching_up[peer]

    def make_room(self, serves_followers: bool) -> None:
        """Remove unneeded entries, because a write found the disk full.

        This waits for the state machine.

        Args:
            serves_followers: Keep the entries that followers lack. Set this to False after a while. The Raft actor reads no answers from
                followers while it waits to write, so it would never learn that they have the entries.
        """
        asked = self._ask(MakeDurable())
        with contextlib.suppress(CoterieError, pykka.ActorDeadError, pykka.Timeout):
            durable = asked.get(timeout=MAKE_ROOM_PATIENCE) if asked is not None else 0
            # After a snapshot the state machine is ahead of the log, until the log is reset.
            index = min(durable, self.core.handed_out, self._log.last_index)
            if serves_followers:
                index = min(index, self.core.followers_have())
            if index >= self._log.first_index and not self._outgoing.under_way:
                self._before_squeeze(index)
                self._remove_up_to(index)

    def _remove_up_to(self, index: int) -> None:
        """Remove the entries up to `index`, or only the oldest if the disk is full."""
        before = self._log.first_index
        remove_what_fits(lambda count: self._log.compact(before + count - 1), index - before + 1)
        self._counts.add("entries compacted", self._log.first_index - before)
        self._compaction.compacted(self._log.first_index)

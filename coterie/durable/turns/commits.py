"""Collects effects in batches, and sends the commands that store them. Pure code.

Named actors and keys share this, so both treat errors and full disks alike.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from coterie.actors.errors import DiskFull, describe
from coterie.actors.runtime import LightFuture
from coterie.durable.turns.asks import RETRY_PAUSE, Asked, Beginning, NodeWaitStart
from coterie.durable.turns.changed_timers import Revision
from coterie.sdk.holder import HolderPorts
from coterie.state.codec import decode_result
from coterie.state.commands import Result
from coterie.state.durable.commands import Checkpoint, KeyCommits
from coterie.state.durable.journal_values import Mark, Notes, TaskTry
from coterie.state.durable.messages import OVERHEAD, Ask, Output, TimerChange, size_of
from coterie.state.durable.row_values import RowChanges
from coterie.state.messages import outcomes_of, request

BATCH_TIME: Final = 0.05  # Effects wait at most this many seconds for the effects of further messages, so that they can share a commit.
BATCH_BYTES: Final = 1 << 20  # The actor pauses once its unsent batch has this many bytes of outputs and replies.
# The actor also pauses once its unsent batch has this many outputs, timers and rows. A node answers no request about leases while it stores
# them.
BATCH_ROWS: Final = 1000
TIMEOUT: Final = 10.0  # The timeout of one request to the node, in seconds.
OVERDRAFT: Final = 64 << 10  # On a full disk, commands may add this many bytes more than they free, so that an actor can begin its work.


class Batch(msgspec.Struct, eq=False):
    """The effects of one turn that the cluster stores together, or not at all."""

    since: float
    state: bytes | None = None  # The new encoded state, or None if the state is unchanged.
    handled: int = 0  # The number of mailbox messages that the batch ends.
    timers: dict[str, TimerChange] = {}
    rows: dict[str, RowChanges] = {}
    row_count: int = 0  # The number of changes to rows.
    revision: Revision = msgspec.field(default_factory=Revision)
    positions: dict[str, int] = {}  # The `seq` of the next record to handle, by topic.
    replies: dict[int, Output] = {}  # The replies, by the `seq` of the message that each answers.
    outputs: list[Output] = []
    withdrawn: list[bytes] = []  # The ids of the asks for which the call no longer waits.
    begun: list[Beginning] = []  # The asks and steps that begin with this batch.
    noted: Notes | None = None
    # Whether no wait of the call depends on this batch. The batch then waits briefly for the next effects of that call.
    can_wait: bool = False
    patience: float = BATCH_TIME  # The seconds for which the batch may wait for further effects.
    size: int = 0  # The bytes of all effects except the state.
    growth: int = 0  # The bytes by which the state grows, minus the bytes of handled mailbox messages and of deleted rows.
    error: str = ""
    missed: int = 0  # The number of topic records that retention has removed before the actor could handle them.
    gap: str = ""  # A description of the latest range of missed records.
    # Each callback gets True after the commit, or False if it is unknown whether the batch was stored.
    waiters: list[Callable[[bool], object]] = []

    @property
    def is_full(self) -> bool:
        return self.size >= BATCH_BYTES or len(self.outputs) + len(self.timers) + self.row_count >= BATCH_ROWS

    def notes(self) -> Notes:
        if self.noted is None:
            self.noted = Notes()
        return self.noted

    def add_mark(self, mark: Mark) -> None:
        self.notes().marks.append(mark)
        self.size += len(mark.label) + (OVERHEAD if mark.outcome is None else size_of(mark.outcome))

    def seal(self) -> tuple[Ask, ...]:
        """Complete the notes, and return the asks. Call it once, when the batch leaves."""
        if not self.begun:
            return ()
        # Only waits that are still open are sent. A call may time out on an ask and end while that ask is still in this batch. The end of
        # the message frees its journal, so the cluster could not tell that an earlier attempt has sent the ask, and would send it again.
        self.begun = [wait for wait in self.begun if wait.is_open and not wait.mark_id]
        notes = self.notes()
        asks = []
        node_waits = []
        for wait in self.begun:
            if isinstance(wait, Asked):
                asks.append(wait.ask)
                notes.meanings[wait.id] = wait.meaning
            elif isinstance(wait, NodeWaitStart):
                node_waits.append(wait)
            elif wait.task is None:
                notes.steps.append(wait.step)
            else:
                notes.tasks.append(TaskTry(wait.step, wait.number, wait.task))
        if node_waits:
            notes.waits = [wait.stored_form for wait in node_waits]
            notes.meanings |= {wait.step.id: wait.meaning for wait in node_waits if wait.meaning}
            queued = [wait for wait in node_waits if wait.uses_queue]
            notes.signal_ids = {wait.step.id: wait.signal_id for wait in queued if wait.signal_id}
            notes.newer += sorted({(wait.step.topic, wait.step.seq) for wait in queued})
        return tuple(asks)


class Committer:
    """Sends one command at a time, and says when the next one may follow.

    If the disks refuse a command, the next one may use their reserve, as long as it frees about as much as it adds.

    Attributes:
        ready_at: When the next command may leave. None while one is under way.
        is_full: Whether the disks have just refused a command.
        overdraft: The bytes that commands have added since the disks began to do that.
        obstacle: Why effects can't be stored, or "".
    """

    def __init__(self, ports: HolderPorts) -> None:
        self._ports = ports
        self._refusal = ""
        self.ready_at: float | None = -math.inf
        self.is_full = False
        self.overdraft = 0
        self._full_since = math.inf
        self.obstacle = ""

    @property
    def room(self) -> float:
        """The bytes that the next command may add to the disks."""
        return OVERDRAFT - self.overdraft if self.is_full else math.inf

    def full_since(self) -> float:
        """Return the Unix time since which the disks refuse commands, or infinity."""
        return self._full_since

    def send(self, command: Checkpoint | KeyCommits, growth: int, then: Callable[[Result | None], object]) -> None:
        """Send a command that adds `growth` bytes to the disks.

        If `then` gets None, the command may or may not have taken effect. Send its effects again, since the cluster recognizes a repeat.
        """
        message = request(command._replace(lacks_space=True) if self.is_full else command, TIMEOUT)
        message.continues = True  # The command continues work that the cluster has accepted, so it may use half of the disks' reserve.
        message.frees = self.is_full and growth <= self.room
        self.ready_at = None
        overdraft = self.overdraft + growth if message.frees else 0
        self._ports.when_done(self._ports.ask(message), partial(self._sent, overdraft, message.frees, then))

    def back_off(self) -> None:
        """Report the latest refusal, and pause before the next command."""
        self.obstacle = self._refusal
        self.ready_at = self._ports.now() + RETRY_PAUSE

    def _sent(self, overdraft: int, uses_reserve: bool, then: Callable[[Result | None], object], answer: LightFuture) -> None:
        (outcome,) = outcomes_of(answer, 1)
        self.ready_at = -math.inf
        # After a refusal, attempts alternate: one uses the disks' reserve, and the next checks whether the disks have room again.
        self.is_full = isinstance(outcome, DiskFull) and not self.is_full
        if isinstance(outcome, DiskFull):
            self._full_since = min(self._full_since, self._ports.wall())
        if isinstance(outcome, bytes):
            self._full_since = self._full_since if uses_reserve else math.inf
            self.overdraft = overdraft
            self.obstacle = ""
            then(decode_result(outcome))
            return
        self._refusal = describe(outcome)
        if not self.is_full:
            self.back_off()
        then(None)

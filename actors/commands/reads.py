"""Finds out when a node's copy is current, and lets reads wait for that.

    read ──► leader: which is the last command? ──► wait until this node has applied it ──► answer

Reads that arrive together share one question. Each answered question also bounds the age of the copy (`CommandProgress.confirmed_at`).
The only voter of a cluster reuses an answer until its log grows.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from coterie.actors.commands.channel import Channel, ChannelPorts
from coterie.actors.commands.progress import CommandProgress
from coterie.actors.errors import IF_BUSY, UNFIT, CoterieError, NoQuorum, NotLeader, Overloaded, late_error
from coterie.actors.raft.messages import ReadIndex, ReadPoint
from coterie.actors.replication.messages import CommandsUpTo, ReadFrom, Topology
from coterie.actors.runtime import LightFuture, Ref

TICK: Final = 0.05  # At least this many seconds pass between two searches for late reads.
UNFIT_TICK: Final = 0.25  # While the node can't apply the log, at most this many seconds pass between those searches.
RETRY_PAUSE: Final = 0.05  # If the leader could not answer, the node asks again after this many seconds.
LEADER_TIMEOUT: Final = 2.0  # The node waits this many seconds for the leader's answer.
INTERVAL: Final = 0.5  # Questions that only keep the age of views low are this many seconds apart.
CATCH_UP: Final = "catch up"  # A read with this op looks for the outcome of a command.
MAX_ROUNDS: Final = 16  # At most this many answered questions without reads may wait for their commands.


class WaitingRead(NamedTuple):
    """A read. `answer` resolves `reply` from the current state."""

    op: str
    size: int
    reply: LightFuture
    deadline: float
    answer: Callable[[], object]
    timeout: float  # This is the time from the read's arrival to `deadline`, in seconds.
    saw_election: bool = False


class _Round(NamedTuple):
    """A question that the leader has answered with its last `command`."""

    command: int
    asked_at: float
    reads: list[WaitingRead]


class CurrentReads:
    """The reads of one channel that wait until this node's copy is current.

    Attributes:
        watched: Whether a view needs to know its age, so that the node asks regularly.
    """

    def __init__(self, channel: Channel, ports: ChannelPorts, progress: CommandProgress) -> None:
        self.channel, self.ports, self.progress = channel, ports, progress
        self._topology = Topology()
        self._unasked: list[WaitingRead] = []
        self._asked: list[WaitingRead] = []
        self._question: LightFuture | None = None
        self._latest = ReadFrom(0, by_lease=False)  # This is the leader's answer to the latest question.
        self._rounds: list[_Round] = []
        self._count = self._size = 0
        self._asked_at = self._retry_at = -math.inf
        self._expire_at = math.inf
        self._trouble: BaseException | None = None  # This error says why the latest question failed.
        self._is_rejected = False  # This is true if the latest question failed for another reason than a slow leader.
        self.quorum_since = -math.inf  # The leadership last changed at this time.
        self.watched = False

    @property
    def wake_at(self) -> float:
        return min(self._expire_at, self._ask_at)

    @property
    def has_quorum(self) -> bool:
        """Whether this node knows a leader, which is slow at worst."""
        return self._topology.has_quorum and not self._is_rejected

    def has_had_quorum(self, since: float) -> bool:
        """Return whether this node has had the same leader and a quorum since then."""
        return self.has_quorum and self.quorum_since <= since

    def would_notice_loss(self, seconds: float) -> bool:
        """Return whether this node notices a lost quorum within that time."""
        return seconds >= self._topology.detection_time

    @property
    def _ask_at(self) -> float:
        if self._question is not None:
            return math.inf
        return self._retry_at if self._unasked else self._asked_at + INTERVAL if self.watched else math.inf

    def add(self, read: WaitingRead) -> None:
        """Answer a read once the copy is current. Raises Overloaded."""
        if self._count >= self.channel.max_reads or self._size >= self.channel.max_read_bytes:
            raise Overloaded(f"read {read.op!r}: {self._count} reads already wait on this node, which is the limit; send fewer at once")
        self._count += 1
        self._size += read.size
        self._expire_at = min(self._expire_at, read.deadline)
        if self.ports.refusal() is not None:
            self._expire_at = min(self._expire_at, self.ports.now() + TICK)
        self._unasked.append(read)

    def catch_up(self, timeout: float) -> LightFuture:
        """Return a future that is resolved when the copy has all that is committed now."""
        reply = LightFuture()
        try:
            self.add(WaitingRead(CATCH_UP, 0, reply, self.ports.now() + timeout, reply.set, timeout))
        except Overloaded as error:
            reply.fail(error)
        return reply

    def set_topology(self, topology: Topology) -> None:
        before, self._topology = self._topology, topology
        if before.quorum_state != topology.quorum_state:
            self.quorum_since = self.ports.now()
        if (before.leader_id, before.term, before.leads) != (topology.leader_id, topology.term, topology.leads):
            self._ask_again()  # The old leader may never answer.
            self._unasked = [read._replace(saw_election=True) for read in self._unasked]
            self._asked_at = self._retry_at = -math.inf
            self._is_rejected = False

    def flush(self, now: float) -> None:
        progress = self.progress
        if self._latest.still_holds is not None and self._ask_at <= now:
            self._reuse_answer(self._latest.still_holds, now)
        if self._rounds:
            rounds, self._rounds = self._rounds, []
            for each in rounds:
                if each.command <= progress.applied:
                    progress.confirmed_at = max(progress.confirmed_at, each.asked_at)
                    self._end(each.reads)
                elif progress.error is not None:
                    self._end(each.reads, progress.error)
                elif each.reads or len(self._rounds) < MAX_ROUNDS:
                    self._rounds.append(each)
        if self._ask_at <= now:
            self._ask(now)

    def _reuse_answer(self, still_holds: Callable[[], bool], now: float) -> None:
        """Confirm the new reads without a question, if Raft would repeat its answer."""
        if self._latest.commands <= self.progress.applied and still_holds():
            self._rounds.append(_Round(self._latest.commands, now, self._unasked))
            self._unasked = []
            self._asked_at = now

    def _ask(self, now: float) -> None:
        topology, self._asked_at = self._topology, now
        if topology.foreign_leader or not topology.leader_id:
            self._trouble = NotLeader(topology.leader_id, topology.foreign_leader) if topology.foreign_leader else NotLeader()
            self._retry_at = now + RETRY_PAUSE
            return
        self._asked, self._unasked = self._unasked, []
        self._question = self.ports.read_index(topology.leader_id, LEADER_TIMEOUT)
        self.ports.when_done(self._question, partial(self._answered, now))

    def _answered(self, asked_at: float, question: LightFuture) -> None:
        if question is not self._question:
            return
        self._trouble = question.error
        is_slow = isinstance(question.error, Overloaded) or self.ports.now() - asked_at > LEADER_TIMEOUT / 2
        self._is_rejected = question.error is not None and not is_slow
        if question.error is not None:
            self._retry_at = self.ports.now() + RETRY_PAUSE
            self._ask_again()
            return
        self._latest = question.get()
        command = self._latest.commands
        self.progress.exists(command, self.ports.now())
        self._rounds.append(_Round(command, asked_at, self._asked))
        self._question, self._asked = None, []

    def _ask_again(self) -> None:
        self._question, self._unasked, self._asked = None, self._asked + self._unasked, []

    def begin_again(self) -> None:
        """Ask again for all reads, because an older copy may have replaced this one."""
        rounds, self._rounds = self._rounds, []
        self._unasked[:0] = (read for each in rounds for read in each.reads)

    def _end(self, reads: list[WaitingRead], error: CoterieError | None = None) -> None:
        for read in reads:
            self._count -= 1
            self._size -= read.size
            if error is None:
                read.answer()
            else:
                read.reply.fail(error)

    def expire(self, now: float) -> int:
        """Fail the reads whose deadline has passed, and return their number."""
        if now < self._expire_at:
            return 0
        before = self._count
        if (refusal := self.ports.refusal()) is not None:
            self._refuse_hopeless(refusal, now)
        places = [(self._unasked, None), (self._asked, None), *((each.reads, each.command) for each in self._rounds)]
        for reads, command in places:
            late, reads[:] = [read for read in reads if read.deadline <= now], [read for read in reads if read.deadline > now]
            for read in late:
                self._end([read], self._unconfirmed(read) if command is None else self._unapplied(read, command))
        self._expire_at = max(now + TICK, min((read.deadline for reads, _ in places for read in reads), default=math.inf))
        if refusal is not None and self._count:
            self._expire_at = min(self._expire_at, now + UNFIT_TICK)
        return before - self._count

    def _unconfirmed(self, read: WaitingRead) -> CoterieError:
        """Return the error for a read that no leader has confirmed in time."""
        if not self.has_quorum:
            trouble = f": {self._trouble}" if self._trouble is not None else ""
            return NoQuorum(f"read {read.op!r}: no leader could be asked within the deadline{trouble}{self._topology.full_disks}")
        if read.saw_election:
            return NoQuorum(f"read {read.op!r}: there was no leader for a part of the time; try again")
        text = f"read {read.op!r}: the leader {self._topology.leader_id} did not confirm it within the deadline; {IF_BUSY}"
        return late_error(text, is_sure=self.would_notice_loss(read.timeout))

    def _unapplied(self, read: WaitingRead, command: int) -> Overloaded:
        return Overloaded(
            f"read {read.op!r}: {self.channel.applier} did not apply command {command} within the deadline "
            f"(last applied: {self.progress.applied}); {self.channel.if_behind}"
        )

    def _refuse_hopeless(self, refusal: CoterieError, now: float) -> None:
        """Fail the reads that an unfit node can't answer, as their deadlines would."""
        places: list[tuple[list[WaitingRead], type[CoterieError]]] = []
        if self.progress.stalled(now):
            places += [(each.reads, Overloaded) for each in self._rounds if each.command > self.progress.applied]
        if isinstance(refusal, NoQuorum) and not self._topology.leader_id:
            places.append((self._unasked, NoQuorum))
        for reads, kind in places:
            hopeless = [read for read in reads if read.op != CATCH_UP]
            reads[:] = [read for read in reads if read.op == CATCH_UP]
            for read in hopeless:
                self._end([read], kind(f"read {read.op!r}: {refusal}", reason=UNFIT))

    def fail_all(self, error: CoterieError) -> None:
        for reads in (self._unasked, self._asked, *(each.reads for each in self._rounds)):
            self._end(reads, error)
            reads.clear()


def read_from(raft: Ref[ReadIndex], publisher: Ref[CommandsUpTo], lease: bool, channel: str) -> LightFuture:
    """Ask this node, as the leader, which command of a channel a read must wait for.

    Returns:
        A future with a `ReadFrom`, or with the error `NotLeader`.
    """
    answer = LightFuture()
    asked: LightFuture = raft.ask(ReadIndex(lease), block=False)

    def indexed() -> None:
        """Continue in the Raft actor's thread, once Raft has answered."""
        if asked.error is not None:
            answer.fail(_typed(asked.error))
            return
        point: ReadPoint = asked.get()
        counted = LightFuture()
        publisher.run_for(CommandsUpTo(point.index, channel), counted)
        counted.on_done(partial(finish, point, counted))

    def finish(point: ReadPoint, counted: LightFuture) -> None:
        if counted.error is not None:
            answer.fail(_typed(counted.error))
        else:
            answer.set(ReadFrom(counted.get(), point.by_lease, point.still_holds))

    asked.on_done(indexed)
    return answer


def _typed(error: BaseException) -> CoterieError:
    return error if isinstance(error, CoterieError) else NotLeader()

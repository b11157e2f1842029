"""Answers reads that have a `consistency`, from this node's own handler.

    Read ──► leader: how many commands does the log have? ──► wait until this node's handler has applied them ──► handler ──► answer

Reads that arrive together share one request to the leader and one message to the handler. A read waits until the handler has applied the
commands. It does not wait for published records, because one failing record would block all reads. A local read waits for neither.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple

import pykka

from coterie.actors.errors import CoterieError, HandlerFailed, InvalidRequest, NoQuorum, NotLeader, Overloaded
from coterie.actors.handler import HandleReads, SetHandler
from coterie.actors.messages import Read
from coterie.actors.raft.messages import ReadIndex, ReadPoint
from coterie.actors.replication.messages import CommandsUpTo, ReadFrom, Topology
from coterie.actors.replication.publish_queue import check_data, check_timeout
from coterie.actors.runtime import LATER, Actor, Crash, LightFuture, Ref
from coterie.actors.tracing import Traced
from coterie.transport.quota import Quota

TICK: Final = 0.05  # seconds between checks for reads whose deadline has passed
RETRY_PAUSE: Final = 0.05  # seconds before the node asks again after the leader could not answer
LEADER_TIMEOUT: Final = 2.0  # seconds to wait for an answer from a leader on another node
MAX_READS: Final = 1024  # reads in one message to the handler; between two messages, the handler can handle records
MAX_READ_BYTES: Final = 16 << 20  # a message to the handler ends with the read that reaches this
MAX_WAITING: Final = 65_536  # reads
MAX_WAITING_BYTES: Final = 256 << 20  # of the reads without an answer, and again of those in the handler's inbox
READ_BYTES: Final = 200  # memory that a read takes besides its op and data

LINEARIZABLE: Final = "linearizable"
LEASE: Final = "lease"
LOCAL: Final = "local"
KINDS: Final = (LINEARIZABLE, LEASE, LOCAL)
CONFIRMED: Final = (LINEARIZABLE, LEASE)  # the kinds for which the node must ask the leader

# (leader id, whether the leader may rely on its lease, timeout in seconds) -> a future with ReadFrom
There = Callable[[str, bool, float], LightFuture]


class Asked(NamedTuple):
    """A read that waits for its answer.

    Attributes:
        trace: The context of its span, None without tracing.
        deadline: In monotonic seconds.
    """

    kind: str
    op: str
    data: bytes
    trace: Any
    reply: LightFuture
    deadline: float

    @property
    def size(self) -> int:
        return READ_BYTES + len(self.op) + len(self.data)


class ReadQueue:
    """Up to `limit` reads that wait for the leader, for commands, or for the handler."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._unanswered = Quota(limit, MAX_WAITING_BYTES)
        self._unasked: dict[str, list[Asked]] = {kind: [] for kind in CONFIRMED}
        self._asked: dict[str, list[Asked]] = {kind: [] for kind in CONFIRMED}  # reads for which the leader is being asked
        self._parked: list[tuple[int, list[Asked]]] = []  # (command, reads that wait until the handler has applied it)
        self._ready: deque[Asked] = deque()
        self._at_handler: list[Asked] = []
        self.handled = 0  # index of the last command that the handler is known to have applied
        self.waiting = 0  # number of reads in all of these lists
        self._next_deadline = float("inf")  # no read has an earlier deadline

    def add(self, read: Asked) -> None:
        """Add a read. Raises Overloaded."""
        if self.waiting >= self._limit:
            raise Overloaded(
                f"read {read.op!r}: {self.waiting} reads already wait on this node, which is the limit; the read was not carried out"
            )
        if not self._unanswered.take(size := read.size):
            text = f"too many reads wait on this node: {self._unanswered}; send fewer at once"
            raise Overloaded(f"read {read.op!r} was not carried out, because {text}", reason="queue_full")
        read.reply.on_done(partial(self._unanswered.release, size))
        self.waiting += 1
        if read.deadline < self._next_deadline:
            self._next_deadline = read.deadline
        if read.kind == LOCAL:
            self._ready.append(read)
        else:
            self._unasked[read.kind].append(read)

    # -- asking the leader -------------------------------------------------------------------------------------------

    def to_ask(self, kind: str) -> bool:
        """Return whether to ask the leader now."""
        return bool(self._unasked[kind]) and not self._asked[kind]

    def asking(self, kind: str) -> float:
        """Mark the waiting reads as sent to the leader, and return their latest deadline."""
        self._asked[kind], self._unasked[kind] = self._unasked[kind], []
        return max(read.deadline for read in self._asked[kind])

    def not_answered(self, kind: str) -> None:
        """Put the reads back in front of newer ones, because the leader did not answer."""
        self._unasked[kind] = self._take_asked(kind) + self._unasked[kind]

    def point(self, kind: str, command: int) -> bool:
        """Process the leader's answer. Return whether the reads must wait for `command`."""
        reads = self._take_asked(kind)
        if command <= self.handled:
            self._ready += reads
            return False
        self._parked.append((command, reads))
        return True

    def _take_asked(self, kind: str) -> list[Asked]:
        """Remove the reads sent to the leader, and return those that have not timed out."""
        reads, self._asked[kind] = self._asked[kind], []
        wanted = _unanswered(reads)
        self.waiting -= len(reads) - len(wanted)
        return wanted

    # -- commands -------------------------------------------------------------------------------------------------------------

    def applied(self, command: int) -> None:
        """Release the reads that waited for the handler to apply commands up to this one."""
        self.handled = max(self.handled, command)
        self._ready += [read for wanted, reads in self._parked if wanted <= self.handled for read in reads]
        self._parked = [(wanted, reads) for wanted, reads in self._parked if wanted > self.handled]

    def cannot_apply(self, command: int, error: CoterieError) -> None:
        """Fail the reads that wait for this or a later command, which the handler lacks."""
        failed = [read for wanted, reads in self._parked if wanted >= command for read in reads]
        self._parked = [(wanted, reads) for wanted, reads in self._parked if wanted < command]
        self.waiting -= len(failed)
        _fail(failed, error)

    def handler_replaced(self) -> None:
        """Requeue the reads that wait for the handler, to ask the leader again.

        The new handler may have applied fewer commands.
        """
        self.handled = 0
        waiting = [*(read for _, reads in self._parked for read in reads), *self._ready]
        self._parked, self._ready = [], deque(read for read in waiting if read.kind == LOCAL)
        for kind in CONFIRMED:
            self._unasked[kind] = [*(read for read in waiting if read.kind == kind), *self._unasked[kind]]

    # -- the handler ----------------------------------------------------------------------------------------------------------

    def take(self, limit: int) -> list[Asked]:
        """Return the next reads for the handler, or none while it is answering others."""
        if self._at_handler:
            return []
        reads, size = list[Asked](), 0
        while self._ready and len(reads) < limit and size < MAX_READ_BYTES:
            reads.append(self._ready.popleft())
            size += reads[-1].size
        self._at_handler = reads
        return reads

    def all_expired(self) -> bool:
        """Return whether all reads at the handler have timed out."""
        return not _unanswered(self._at_handler)

    def answered(self) -> list[Asked]:
        """Remove and return the reads at the handler, because the handler has answered."""
        reads, self._at_handler = self._at_handler, []
        self.waiting -= len(reads)
        return reads

    def repeat(self) -> None:
        """Requeue the reads at a handler that has ended, for its successor."""
        reads, self._at_handler = self._at_handler, []
        self._ready.extendleft(read for read in reversed(reads) if read.kind == LOCAL)
        for kind in CONFIRMED:  # the successor may have applied fewer commands
            self._unasked[kind] = [*(read for read in reads if read.kind == kind), *self._unasked[kind]]

    # -- timeouts --------------------------------------------------------------------------------------------------------------

    def expire(self, now: float, reason: str) -> int:
        """Fail the reads that have passed their deadline, and return their number.

        Args:
            reason: Why the node could not ask a leader, if known.
        """
        if now < self._next_deadline:
            return 0
        expired = 0
        for reads, kind, text in self._by_place(reason):
            for read in reads:
                if read.deadline <= now and not read.reply.done:
                    read.reply.fail(kind(f"read {read.op!r}: {text}"))
                    expired += 1
        # Reads at the leader and at the handler stay in their lists, because the answer will cover the whole list.
        self._unasked = {kind: _unanswered(reads) for kind, reads in self._unasked.items()}
        self._parked = [(command, wanted) for command, reads in self._parked if (wanted := _unanswered(reads))]
        self._ready = deque(_unanswered(self._ready))
        left = [read for reads, _, _ in self._by_place() for read in reads]
        self.waiting = len(left)
        self._next_deadline = min((read.deadline for read in _unanswered(left)), default=float("inf"))
        return expired

    def close(self, error: CoterieError) -> None:
        for reads, _, _ in self._by_place():
            _fail(reads, error)
        self.__init__(self._limit)  # type: ignore[misc]

    def _by_place(self, reason: str = "") -> list[tuple[Iterable[Asked], type[CoterieError], str]]:
        """Return all lists of reads, with the error for reads that time out in that list."""
        slow = "this node's handler did not answer within the deadline (a handler that waits for itself never answers)"
        behind = f"within the deadline (last applied: {self.handled}); the handler is slow, or behind"
        return [
            *((reads, NoQuorum, f"no leader could be asked within the deadline{reason}") for reads in self._unasked.values()),
            *((reads, NoQuorum, "no quorum confirmed the leader within the deadline") for reads in self._asked.values()),
            *((reads, Overloaded, f"this node's handler did not apply command {command} {behind}") for command, reads in self._parked),
            (self._ready, Overloaded, slow),
            (self._at_handler, Overloaded, slow),
        ]


def _unanswered(reads: Iterable[Asked]) -> list[Asked]:
    return [read for read in reads if not read.reply.done]


def _fail(reads: Iterable[Asked], error: CoterieError) -> None:
    for read in _unanswered(reads):
        read.reply.fail(error)


ReadsMessage = Read | Traced | Topology | SetHandler


class Reads(Actor[ReadsMessage]):
    """The actor that answers reads with a `consistency`.

    Args:
        here: Asks this node for the `ReadFrom`, while it leads. Its argument says whether the leader may rely on its lease.
        there: Asks the leader on another node for the `ReadFrom`.
        handled: Takes n, and returns a future that is resolved when this node's handler has applied the first n commands.
        timeout: Timeout in seconds for reads that set none.
    """

    concern: ClassVar[str] = "reads"

    def __init__(
        self,
        node: str,
        here: Callable[[bool], LightFuture],
        there: There,
        handled: Callable[[int], LightFuture],
        *,
        timeout: float = 10.0,
        on_crash: Callable[[Crash], None] | None = None,
    ) -> None:
        super().__init__(node, on_crash)
        self._here, self._there, self._handled, self._timeout = here, there, handled, timeout
        self._queue = ReadQueue(MAX_WAITING)
        self._handler: Any = None
        self._in_inbox = Quota(MAX_WAITING, MAX_WAITING_BYTES)  # messages stay at a handler that hangs, also after their deadlines
        self._changes = 0  # number of times that the handler was replaced
        self._topology = Topology()
        self._questions: dict[str, LightFuture] = {}  # {kind of read: the open request to the leader}
        self._retry_at: dict[str, float] = {}
        self._trouble: dict[str, CoterieError] = {}  # {kind of read: why the latest request to the leader failed}
        self._tick_at: float | None = None
        self._batch: LightFuture | None = None  # the handler's answer to the current reads
        self.counters = {"linearizable": 0, "lease": 0, "local": 0, "by round": 0, "by lease": 0, "questions": 0, "not answered": 0}

    def on_receive(self, message: ReadsMessage) -> Any:
        kind = message.__class__
        if isinstance(message, (Read, Traced)):
            if self.reply_to is None:
                return None  # sent with `tell`, so nobody needs the answer, and an error would restart this actor
            read, trace = (message.message, message.context) if isinstance(message, Traced) else (message, None)
            return self._read(read, trace, self.reply_to)
        if type(message) is Topology:
            self._set_topology(message)
        elif type(message) is SetHandler:
            self._handler, self._in_inbox = message.ref, Quota(MAX_WAITING, MAX_WAITING_BYTES)
            self._changes += 1
            self._queue.handler_replaced()
        else:
            self.log.warning("unexpected message: a %s", kind.__name__)
        return None

    def flush(self) -> None:
        now = time.monotonic()
        times = []
        for kind in CONFIRMED:
            if self._queue.to_ask(kind):
                retry_at = self._retry_at.get(kind, 0.0)
                if now >= retry_at:
                    self._ask_leader(kind, now)
                else:
                    times.append(retry_at)
        self._ask_handler()
        if self._queue.waiting:
            if self._tick_at is None:
                self._tick_at = now + TICK
            times.append(self._tick_at)
        self.wake_at(min(times, default=None))

    def on_wake(self, now: float) -> None:
        if self._tick_at is None or now < self._tick_at:
            return
        self._tick_at = None
        trouble = next(iter(self._trouble.values()), None)
        self.counters["not answered"] += self._queue.expire(now, f": {trouble}" if trouble is not None else "")
        if self._batch is not None and self._queue.all_expired():
            self._batch = None  # all these reads have timed out, so give the handler the next ones
            self._queue.answered()

    def on_stop(self) -> None:
        self._queue.close(NoQuorum("the node is stopping; nothing was read"))

    def on_restart(self) -> None:
        self._queue.close(NoQuorum("the actor that forwards reads crashed and was restarted; nothing was read"))
        self._questions, self._batch = {}, None

    def _read(self, message: Read, trace: Any, reply: LightFuture) -> Any:
        kind, op = message.consistency, message.op
        if kind is None or kind not in KINDS:
            raise InvalidRequest(
                f"consistency={kind!r:.80}: give 'linearizable' (sees everything acknowledged before the read), 'lease' (the same, but trusts the clocks), "
                "'local' (immediate, but may be stale), or None to ask the leader's handler"
            )
        if op.__class__ is not str:
            raise InvalidRequest(f"op={op!r:.80}: give a string, not {type(op).__name__}")
        data, timeout = check_data(message.data), check_timeout(message.timeout, self._timeout)
        if self._handler is None:
            raise InvalidRequest(
                f"op={op!r}: a read with a consistency needs a handler on {self.node!r}, but none is registered; register one"
            )
        self._queue.add(Asked(kind, op, data, trace, reply, time.monotonic() + timeout))
        self.counters[kind] += 1
        return LATER

    # -- asking the leader -------------------------------------------------------------------------------------------

    def _set_topology(self, topology: Topology) -> None:
        before, self._topology = self._topology, topology
        if (before.leader_id, before.term, before.leads) != (topology.leader_id, topology.term, topology.leads):
            for kind in list(self._questions):  # the old leader may never answer
                del self._questions[kind]
                self._queue.not_answered(kind)
            self._retry_at.clear()

    def _ask_leader(self, kind: str, now: float) -> None:
        topology, leader, lease = self._topology, self._topology.leader_id, kind == LEASE
        if topology.leads:
            self._queue.asking(kind)
            question = self._here(lease and not topology.foreign)  # go-cluster voters may elect another leader during the lease
        elif not topology.foreign_leader and leader in topology.grpc_addr and leader != self.node:
            until = self._queue.asking(kind)
            question = self._there(leader, lease, max(TICK, min(until - now, LEADER_TIMEOUT)))
        else:
            self._trouble[kind] = NotLeader(leader, topology.foreign_leader) if topology.foreign_leader else NotLeader()
            self._retry_at[kind] = now + RETRY_PAUSE
            return
        self.counters["questions"] += 1
        self._questions[kind] = question
        self.when_done(question, lambda future: self._leader_answered(kind, future))

    def _leader_answered(self, kind: str, future: LightFuture) -> None:
        if self._questions.get(kind) is not future:
            return  # the leader has changed, and the new leader was asked instead
        del self._questions[kind]
        if future.error is not None:
            self._trouble[kind] = _typed(future.error)
            self._retry_at[kind] = time.monotonic() + RETRY_PAUSE
            self._queue.not_answered(kind)
            return
        self._trouble.pop(kind, None)
        point: ReadFrom = future.get()
        self.counters["by lease" if point.by_lease else "by round"] += 1
        if self._queue.point(kind, point.commands):
            changes = self._changes
            self.when_done(self._handled(point.commands), lambda handled: self._commands_handled(point.commands, handled, changes))

    def _commands_handled(self, commands: int, future: LightFuture, changes: int) -> None:
        if changes != self._changes:
            return  # the handler was replaced
        if future.error is None:
            self._queue.applied(commands)
        else:
            self._queue.cannot_apply(commands, _typed(future.error))

    # -- the handler ----------------------------------------------------------------------------------------------------------

    def _ask_handler(self) -> None:
        while reads := self._queue.take(MAX_READS):
            size = sum(read.size for read in reads)
            if self._handler is None:
                _fail(self._queue.answered(), HandlerFailed(f"no handler is registered on {self.node!r}; register one"))
            elif not self._in_inbox.take(size):
                text = f"{self._in_inbox.size >> 20} MiB of reads wait for the handler of {self.node!r}; find out why it is slow"
                _fail(self._queue.answered(), Overloaded(f"the read was not carried out, because {text}", reason="queue_full"))
            else:
                message = HandleReads([(read.op, read.data, read.trace) for read in reads], self.node)
                self._batch = batch = self._handler.ask(message, block=False)
                batch.on_done(partial(self._in_inbox.release, size))
                self.when_done(batch, partial(self._handler_answered, self._handler))

    def _handler_answered(self, handler: object, future: LightFuture) -> None:
        if self._batch is not future:
            return  # these reads have timed out
        self._batch = None
        dead = isinstance(future.error, pykka.ActorDeadError)
        if dead and handler is not self._handler:  # for example, another process has taken over
            self._queue.repeat()
            return
        reads = self._queue.answered()
        if future.error is not None:
            _fail(reads, HandlerFailed(f"the handler actor of {self.node!r} is dead; register another" if dead else str(future.error)))
            return
        answers = future.get()
        if not isinstance(answers, (list, tuple)) or len(answers) != len(reads):
            _fail(reads, HandlerFailed(f"the handler actor of {self.node!r} answered {type(answers).__name__}; is it a HandlerActor?"))
            return
        for read, answer in zip(reads, answers, strict=True):
            if read.reply.done:
                continue  # the read has timed out
            if answer.__class__ is bytes:
                read.reply.set(answer)
            else:
                read.reply.fail(answer)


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
        counted: LightFuture = publisher.ask(CommandsUpTo(point.index, channel), block=False)
        counted.on_done(
            lambda: answer.fail(_typed(counted.error)) if counted.error is not None else answer.set(ReadFrom(counted.get(), point.by_lease))
        )

    asked.on_done(indexed)
    return answer


def _typed(error: BaseException) -> CoterieError:
    return error if isinstance(error, CoterieError) else NotLeader()

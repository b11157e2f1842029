"""Answers reads that have a `consistency`, from this node's own handler.

    Read ──► leader: how many commands does the log have? ──► wait until this node's handler has applied them ──► handler ──► answer

Reads that arrive together share one request to the leader and one message to the handler. A read waits until the handler has applied the
commands. It does not wait for published records, because one failing record would block all reads. A local read waits for neither.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple

import pykka

from coterie.actors.commands.channel import Channel, ChannelPorts
from coterie.actors.commands.progress import CommandProgress
from coterie.actors.commands.reads import CurrentReads, WaitingRead
from coterie.actors.errors import CoterieError, HandlerFailed, InvalidRequest, NoQuorum, NotLeader, Overloaded
from coterie.actors.handler_messages import HandleReads, SetHandler
from coterie.actors.messages import Read
from coterie.actors.replication.messages import Topology
from coterie.actors.replication.publish_checks import check_data, check_timeout
from coterie.actors.runtime import LATER, Actor, Crash, LightFuture, clock
from coterie.actors.tracing import Traced
from coterie.proto.command import COMMANDS_TOPIC
from coterie.transport.quota import Quota

TICK: Final = 0.05  # The actor checks for reads past their deadline at this interval, in seconds.
MAX_READS: Final = 1024  # One message to the handler has at most this many reads. Between two messages, the handler can handle records.
MAX_READ_BYTES: Final = 16 << 20  # A message to the handler ends with the read that brings it to this many bytes.
MAX_WAITING: Final = 65_536  # At most this many reads may wait.
MAX_WAITING_BYTES: Final = 256 << 20  # Unanswered reads may take this many bytes, and those in the handler's inbox as many again.
READ_BYTES: Final = 200  # A read takes this many bytes of memory besides its op and data.

LINEARIZABLE: Final = "linearizable"
LEASE: Final = "lease"
LOCAL: Final = "local"
KINDS: Final = (LINEARIZABLE, LEASE, LOCAL)
CHANNEL: Final = Channel(
    topic=COMMANDS_TOPIC,
    noun="command",
    applier="this node's handler",
    if_behind="the handler is slow, or behind",
    own_limits=False,
    max_reads=MAX_WAITING,
    max_read_bytes=MAX_WAITING_BYTES,
)

# This function takes the leader's id, whether the leader may rely on its lease, and a timeout in seconds. Its future yields a `ReadFrom`.
There = Callable[[str, bool, float], LightFuture]


class Asked(NamedTuple):
    """A read that waits for its answer.

    Attributes:
        trace: The context of its span, None without tracing.
        deadline: See `runtime.clock`.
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


def _fail(reads: Iterable[Asked], error: CoterieError) -> None:
    for read in reads:
        if not read.reply.done:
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
        self._unanswered = Quota(MAX_WAITING, MAX_WAITING_BYTES)
        self._progress = CommandProgress(clock.now())  # This is the progress of the commands as far as this actor knows it.
        self._current = {
            kind: CurrentReads(CHANNEL, ChannelPorts(now=clock.now, when_done=self.when_done, read_index=ask), self._progress)
            for kind, ask in ((LINEARIZABLE, partial(self._ask_leader, False)), (LEASE, partial(self._ask_leader, True)))
        }
        self._awaited = 0  # This is the index of the last command that `handled` was asked about.
        self._ready: deque[Asked] = deque()  # These reads are ready to go to the handler.
        self._at_handler: list[Asked] = []
        self._handler: Any = None
        # Messages stay in the inbox of a handler that hangs, even after their deadlines.
        self._in_inbox = Quota(MAX_WAITING, MAX_WAITING_BYTES)
        self._changes = 0  # This counts how often the handler was replaced.
        self._topology = Topology()
        self._tick_at: float | None = None
        self._batch: LightFuture | None = None  # This future yields the handler's answer to the current reads.
        self.counters = {"linearizable": 0, "lease": 0, "local": 0, "by round": 0, "by lease": 0, "questions": 0, "not answered": 0}

    def on_receive(self, message: ReadsMessage) -> Any:
        kind = message.__class__
        if isinstance(message, (Read, Traced)):
            if self.reply_to is None:
                return None  # The read was sent with `tell`, so nobody needs the answer. An error would restart this actor.
            read, trace = (message.message, message.context) if isinstance(message, Traced) else (message, None)
            return self._read(read, trace, self.reply_to)
        if type(message) is Topology:
            self._topology = message
            for reads in self._current.values():
                reads.set_topology(message)
        elif type(message) is SetHandler:
            self._handler, self._in_inbox = message.ref, Quota(MAX_WAITING, MAX_WAITING_BYTES)
            self._changes += 1
            self._progress.applied = self._progress.committed = self._awaited = 0  # The new handler may have applied fewer commands.
            ready, self._ready = self._ready, deque()
            for reads in self._current.values():
                reads.begin_again()
            self._add(ready)
        else:
            self.log.warning("unexpected message: a %s", kind.__name__)
        return None

    def flush(self) -> None:
        now, progress = clock.now(), self._progress
        if progress.committed > max(progress.applied, self._awaited):
            self._awaited = progress.committed
            self.when_done(self._handled(self._awaited), partial(self._commands_handled, self._awaited, self._changes))
        for reads in self._current.values():
            reads.flush(now)
        self._ask_handler()
        if self._tick_at is None and (self._ready or self._at_handler):
            self._tick_at = now + TICK
        self.wake_at(clock.for_timer(min(self._tick_at or math.inf, *(reads.wake_at for reads in self._current.values()))))

    def on_wake(self, now: float) -> None:
        now = clock.now()
        for reads in self._current.values():
            self.counters["not answered"] += reads.expire(now)
        if self._tick_at is None or now < self._tick_at:
            return
        self._tick_at = None
        slow = "this node's handler did not answer within the deadline (a handler that waits for itself never answers)"
        for read in (*self._ready, *self._at_handler):
            if read.deadline <= now and not read.reply.done:
                read.reply.fail(Overloaded(f"read {read.op!r}: {slow}"))
                self.counters["not answered"] += 1
        self._ready = deque(read for read in self._ready if not read.reply.done)
        # No caller waits for the current reads, so the handler can get the next ones.
        if all(read.reply.done for read in self._at_handler):
            self._batch, self._at_handler = None, []

    def on_stop(self) -> None:
        self._close(NoQuorum("the node is stopping; nothing was read"))

    def on_restart(self) -> None:
        self._close(NoQuorum("the actor that forwards reads crashed and was restarted; nothing was read"))

    def _close(self, error: CoterieError) -> None:
        for reads in self._current.values():
            reads.fail_all(error)
        _fail((*self._ready, *self._at_handler), error)
        self._ready, self._at_handler, self._batch = deque(), [], None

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
        read = Asked(kind, op, data, trace, reply, clock.now() + timeout)
        if not self._unanswered.take(size := read.size):
            text = f"too many reads wait on this node: {self._unanswered}; send fewer at once"
            raise Overloaded(f"read {op!r} was not carried out, because {text}", reason="queue_full")
        reply.on_done(partial(self._unanswered.release, size))
        self._add([read])
        self.counters[kind] += 1
        return LATER

    def _add(self, reads: Iterable[Asked]) -> None:
        for read in reads:
            if read.kind == LOCAL:
                self._ready.append(read)
            elif not read.reply.done:
                answer = partial(self._is_current, read)
                self._current[read.kind].add(
                    WaitingRead(read.op, read.size, read.reply, read.deadline, answer, read.deadline - clock.now())
                )

    def _is_current(self, read: Asked) -> None:
        self._ready.append(read)

    # -- the leader and the commands ------------------------------------------------------------------------------------------

    def _ask_leader(self, lease: bool, leader: str, timeout: float) -> LightFuture:
        self.counters["questions"] += 1
        lease = lease and not self._topology.foreign  # Voters that run go-cluster may elect another leader during the lease.
        question = self._here(lease) if leader == self.node else self._there(leader, lease, timeout)
        self.when_done(question, self._count)
        return question

    def _count(self, question: LightFuture) -> None:
        if question.error is None:
            self.counters["by lease" if question.get().by_lease else "by round"] += 1

    def _commands_handled(self, commands: int, changes: int, future: LightFuture) -> None:
        progress = self._progress
        if changes != self._changes:
            return  # The handler was replaced after the question.
        if future.error is None:
            progress.applied = max(progress.applied, commands)
            return
        progress.error = future.error if isinstance(future.error, CoterieError) else NotLeader()
        for reads in self._current.values():
            reads.flush(clock.now())
        # The error is cleared, since a snapshot may help later reads.
        progress.error, progress.committed, self._awaited = None, progress.applied, 0

    # -- the handler ----------------------------------------------------------------------------------------------------------

    def _ask_handler(self) -> None:
        while self._ready and not self._at_handler:
            reads, size = list[Asked](), 0
            while self._ready and len(reads) < MAX_READS and size < MAX_READ_BYTES:
                reads.append(self._ready.popleft())
                size += reads[-1].size
            if self._handler is None:
                _fail(reads, HandlerFailed(f"no handler is registered on {self.node!r}; register one"))
            elif not self._in_inbox.take(size):
                text = f"{self._in_inbox.size >> 20} MiB of reads wait for the handler of {self.node!r}; find out why it is slow"
                _fail(reads, Overloaded(f"the read was not carried out, because {text}", reason="queue_full"))
            else:
                message, self._at_handler = HandleReads([(read.op, read.data, read.trace) for read in reads], self.node), reads
                self._batch = batch = self._handler.ask(message, block=False)
                batch.on_done(partial(self._in_inbox.release, size))
                self.when_done(batch, partial(self._handler_answered, self._handler))

    def _handler_answered(self, handler: object, future: LightFuture) -> None:
        if self._batch is not future:
            return  # These reads have timed out.
        reads, self._at_handler, self._batch = self._at_handler, [], None
        dead = isinstance(future.error, pykka.ActorDeadError)
        if dead and handler is not self._handler:  # Another process has taken over, and may have applied fewer commands.
            self._add(reads)
            return
        if future.error is not None:
            _fail(reads, HandlerFailed(f"the handler actor of {self.node!r} is dead; register another" if dead else str(future.error)))
            return
        answers = future.get()
        if not isinstance(answers, (list, tuple)) or len(answers) != len(reads):
            _fail(reads, HandlerFailed(f"the handler actor of {self.node!r} answered {type(answers).__name__}; is it a HandlerActor?"))
            return
        for read, answer in zip(reads, answers, strict=True):
            if read.reply.done:
                continue  # The read has timed out.
            if answer.__class__ is bytes:
                read.reply.set(answer)
            else:
                read.reply.fail(answer)

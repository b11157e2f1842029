"""Queues of plain messages, for programs like Celery that run the work.

A message is a task without a function. So the status, the limits and `coterie tasks` treat a queue like a name of tasks.
"""

from __future__ import annotations

import atexit
import contextlib
import math
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from datetime import datetime
from functools import partial
from typing import Final, Literal, Self

import msgpack
import msgspec
import pykka

from coterie.actors.errors import InvalidRequest, Unreachable
from coterie.actors.host_process import forks
from coterie.actors.runtime import LightFuture, Ref, clock
from coterie.actors.runtime.durations import Duration, seconds
from coterie.proto.packing import pack
from coterie.sdk.actor_call import refuse_bypass
from coterie.sdk.calls import shutdown
from coterie.sdk.link import Link
from coterie.sdk.link.batching import Combiner
from coterie.state import checks, codec, commands
from coterie.state.messages import StateRead, random_id, request
from coterie.state.tasks.commands import HOOK_PREFIX, MAX_SHORT, MAX_STEP, ChangeTasks, Enqueue, Outcome, TaskRecord, Work, is_celery
from coterie.state.work_origin import CONTINUES, NEW, continuing, is_accepted, of_caller
from coterie.taskqueue.tasks.deferred import Deferred, defer, refusal
from coterie.taskqueue.tasks.queues.claim import Claim
from coterie.taskqueue.tasks.queues.inbox import Demand, Held, Inbox
from coterie.taskqueue.tasks.queues.pipeline import Pipeline, enqueuing
from coterie.taskqueue.tasks.queues.receiver import (
    ENDED,
    Close,
    Confirm,
    Detach,
    Flush,
    Forget,
    Holdings,
    Receiver,
    ReceiverMessage,
    Settle,
    Want,
)
from coterie.transport.logs import Log

__all__ = ["Consumer", "Message", "Pipeline", "Queue", "continuing"]

CLOSE_PATIENCE: Final = 10.0  # seconds for which `close` waits for the cluster
IDLE_PATIENCE: Final = 2.0  # the same, if the cluster knows the ending of each message
FETCH_CHECK: Final = 0.1  # seconds between two checks whether another consumer has got the message that `fetch` waits for
FETCH_PATIENCE: Final = 30.0  # seconds

_LOG: Final = Log("coterie.queues")
_decode_failed: Final = msgspec.msgpack.Decoder(TaskRecord).decode


def _milliseconds() -> int:
    return int(time.time() * 1000)


def _seconds(argument: str, value: Duration) -> float:
    try:
        return seconds(value)
    except ValueError as error:
        raise InvalidRequest(f"{argument}={value!r:.80}: {error}") from None


class Queue:
    """Messages that wait for one consumer each. `cluster.queue(name)` returns one.

    Attributes:
        name: The name under which the status shows it. No function of a task may have it.
    """

    def __init__(self, name: str, node: Callable[[], Link], combiner: Combiner) -> None:
        checks.check(Enqueue("id", name, b""))
        self.name = name
        self._node = node
        self._combiner = combiner

    def __repr__(self) -> str:
        return f"Queue({self.name!r})"

    def put(
        self,
        data: bytes,
        *,
        id: str | None = None,  # noqa: A002 - as in `Task.using`
        label: str = "",
        priority: int = 0,
        run_after: datetime | None = None,
        expires: Duration | None = None,
        pipeline: Pipeline | None = None,
    ) -> str:
        """Add a message, and return its id when a quorum has it on disk.

        Inside `cluster.batch()`, it returns at once. The errors are those of `Task.enqueue`.

        Args:
            data: Up to 16 MiB.
            id: Makes `put` safe to repeat, until a minute after the message is acknowledged.
            label: The text that operators see beside the name of the queue.
            priority: From -100 to 100. A message with a higher one is delivered first.
            run_after: The moment before which it is not delivered, with a time zone.
            expires: The time after which it is dropped if it still waits.
            pipeline: Return at once, and let this `Pipeline` send the message.
        """
        if not id:
            refuse_bypass("a queue's put", "self.node.enqueue with a task that puts the message")
        if run_after is not None and (not isinstance(run_after, datetime) or run_after.utcoffset() is None):
            raise InvalidRequest(f"run_after={run_after!r:.80}: give a datetime with a time zone")
        now = _milliseconds()
        due = now if run_after is None else max(now, math.ceil(run_after.timestamp() * 1000))
        ends = 0 if expires is None else now + math.ceil(_seconds("expires", expires) * 1000)
        command = Enqueue(id or random_id(), self.name, data, due=due, time=now, label=label[:MAX_SHORT], priority=priority, expires=ends)
        if (standing := of_caller()) != NEW:
            command = command._replace(standing=standing)
        elif not is_celery(self.name) and is_accepted():
            command = command._replace(accepted=True)
        if standing != CONTINUES and defer(partial(Deferred, command, self._node, _sent_now, True), on_commit=False) is not None:
            return command.id
        if pipeline is not None:
            pipeline._add(command, self._node)
            return command.id
        # Accepted work gets a request of its own, which new work can't join.
        outcome = enqueuing(self._node, request(command)).answer().result if standing == CONTINUES else self._combiner.apply(command)
        if (error := refusal(label or self.name, command.id, outcome, self.name)) is not None:
            raise error
        return command.id

    def length(self, *states: Literal["delayed", "waiting", "running", "failed"]) -> int:
        """Return how many messages wait for a consumer, or have one of these states."""
        answer = self._node().ask(StateRead("task_counts", pack((self.name,))))
        counts: dict[str, int] = msgpack.unpackb(answer).get(self.name, {})
        return sum(counts.get(state, 0) for state in states or ("waiting",))

    def peek(self, start: int | None = None, stop: int | None = None) -> list[bytes]:
        """Return the data of the waiting messages `[start:stop]`, the oldest first.

        The messages stay. The time grows with their number, and with their distance from the nearer end of the queue.
        A long read has several steps, and may lack messages that come or go meanwhile. A client needs the role `operate`.
        """
        for index in (start, stop):
            if index is not None and (not isinstance(index, int) or abs(index) > 1 << 63):
                raise InvalidRequest(f"an index of a queue must be a whole number of up to 64 bits, got {index!r:.80}")
        found, backwards, rest = self._page("peek", start, stop)
        while rest is not None:
            more, _, rest = self._page("peek_more", rest)
            found += more
        return found[::-1] if backwards else found

    def _page(self, op: str, *fields: object) -> tuple[list[bytes], bool, object]:
        found, backwards, rest = msgpack.unpackb(self._node().ask(StateRead(op, pack((self.name, *fields)))))
        return found, backwards, rest

    def _claim(self, message_id: str, token: int) -> Claim:
        return Claim(self._node, message_id, token)

    def _offered(self) -> tuple[bool, set[tuple[str, int]]]:
        """Return whether a message waits, and the (id, token) that this process has."""
        link = self._node()
        soon = _milliseconds() + int(FETCH_CHECK * 1000)  # a message that was just handed back may have a short delay
        waits, assigned = msgpack.unpackb(link.ask(StateRead("offered", pack((self.name, link.process, soon)))), use_list=False)
        return waits, set(assigned)

    def purge(self) -> int:
        """Cancel the messages that wait or are delayed. Returns their number."""
        return self._change("cancel")

    def hasten(self) -> int:
        """Make the delayed messages due now. Returns their number."""
        return self._change("hasten")

    def _change(self, action: str) -> int:
        total = 0
        while True:
            applied = self._node().ask(request(ChangeTasks(action, name=self.name, time=_milliseconds())))
            result = codec.decode_result(applied.result)
            assert isinstance(result, commands.Counted)
            total += result.count
            if result.count < MAX_STEP:
                return total


def _sent_now(command: Enqueue) -> Enqueue:
    now = _milliseconds()
    return command._replace(time=now, due=max(now, command.due))


class Message:
    """A message that a consumer holds, until it calls `ack`, `release` or `reject`.

    Any thread may call these three. They don't wait for the cluster, and only the first call counts.

    Attributes:
        id, label, data: As given to `Queue.put`.
        queue: The name of the queue.
        enqueued: The time of `put`, in seconds since the epoch.
        redelivered: Whether a consumer may have had it before.
        failure: None, unless this is only the notice that the message has failed for good. Then it says why. See `Consumer.add`.
    """

    __slots__ = ("_held", "_receiver", "data", "enqueued", "failure", "id", "label", "queue", "redelivered")

    def __init__(self, held: Held, receiver: Ref[ReceiverMessage]) -> None:
        self._held = held
        self._receiver = receiver
        is_notice = held.task.name.startswith(HOOK_PREFIX)
        task = _decode_failed(held.task.arguments) if is_notice else held.task
        self.id = task.id
        self.label = task.label
        self.data = task.arguments
        self.queue = task.name
        self.enqueued = task.enqueued / 1000
        self.redelivered = task.attempt > 1
        self.failure = task.error if is_notice else None

    def confirm(self, timeout: Duration) -> bool:
        """Return whether this consumer certainly still holds the message.

        Call it before you begin with a prefetched message: after a pause or a partition, another consumer may have it.
        A few times per `ttl`, it asks the node, and returns False if that can't confirm it within `timeout`.
        """
        patience = _seconds("timeout", timeout)
        inbox = self._held.inbox
        if inbox is None or self._receiver.started_before_fork:
            return False
        token, until = inbox.lease
        if token <= self._held.token and clock.now() < until:
            return True
        try:
            return bool(self._receiver.ask(Confirm(self._held), timeout=patience))
        except pykka.Timeout, pykka.ActorDeadError:
            return False

    def ack(self) -> None:
        """Remove the message, because its work is done."""
        self._settle(Settle(self._held, Outcome.SUCCEEDED))

    def release(self, delay: Duration = 0) -> None:
        """Hand the message back. Without a `delay`, it keeps its place in the queue."""
        pause = math.ceil(_seconds("delay", delay) * 1000)
        self._settle(Settle(self._held, Outcome.POSTPONED if pause else Outcome.STOPPED, delay=pause))

    def reject(self, reason: str) -> None:
        """Keep the message as a failed task, which an operator can retry or delete."""
        self._settle(Settle(self._held, Outcome.REJECTED, error=str(reason).encode(errors="replace").decode()[: commands.MAX_TEXT]))

    def _detach(self) -> None:
        self._receiver.send(Detach(self._held))

    def _forget(self) -> None:
        self._receiver.send(Forget(self._held))

    def _settle(self, settle: Settle) -> None:
        if not self._receiver.started_before_fork:  # otherwise the parent holds the message
            self._receiver.send(settle)


class Consumer(Iterator[Message]):
    """Receives the messages of some queues. `cluster.consumer()` returns one.

    The node renews the lease of each message that it holds, so the work may take any time. If its process ends, they return to their
    queues. It continues through elections and restarts of its node. At the end, call `close()`, or use `with`.
    """

    def __init__(self, receiver: Ref[ReceiverMessage], prefetch: int | None, ttl: Duration, on_ready: Callable[[], object] | None) -> None:
        self._receiver = receiver
        self._demand = Demand({}, _checked_prefetch(prefetch), _seconds("ttl", ttl))
        checks.check(Work("name", "node", "process", 1, self._demand.ttl))
        self._inbox = Inbox(self._demand, on_ready or (lambda: None))
        self._closed = False
        self._fetching = threading.Lock()
        self._want(self._demand)

    @property
    def prefetch(self) -> int | None:
        """How many messages it holds at most, of all its queues. You can change it.

        If another consumer of this process has one of these queues too, the limit may apply to each queue separately.
        """
        return self._demand.prefetch

    @prefetch.setter
    def prefetch(self, prefetch: int | None) -> None:
        if prefetch != self._demand.prefetch:
            self._want(self._demand._replace(prefetch=_checked_prefetch(prefetch)))

    @property
    def lost(self) -> int:
        """How many messages it has lost because their lease has ended."""
        return self._inbox.lost

    def add(self, queue: str, *, failures: bool = False) -> None:
        """Begin to receive the messages of a queue.

        Args:
            failures: Also receive a notice for each message that was rejected, or under which processes died ten times in a row.
                One consumer gets it, as a `Message` with a `failure`, and must acknowledge it.
        """
        hooks = (HOOK_PREFIX + queue,) if failures else ()
        for name in (queue, *hooks):
            checks.check(Enqueue("id", name, b""))
        self._want(self._demand._replace(names=self._demand.names | {queue: hooks} | dict.fromkeys(hooks, ())))

    def remove(self, queue: str) -> None:
        """Stop receiving from a queue. The messages that `get` has returned stay here."""
        names = {name: hooks for name, hooks in self._demand.names.items() if name not in (queue, HOOK_PREFIX + queue)}
        self._want(self._demand._replace(names=names))

    def _want(self, demand: Demand) -> None:
        self._check_process()
        self._demand = demand
        if not self._receiver.send(Want(self._inbox, demand)):
            self._inbox.end(Unreachable(ENDED))

    def _check_process(self) -> None:
        if self._receiver.started_before_fork:
            raise InvalidRequest("this consumer was created before the process forked; create it after the fork, in the worker process")

    def get(self, timeout: Duration | None = None) -> Message | None:
        """Return the next message, or None after `timeout`. The default waits forever.

        Raises:
            InvalidRequest: The consumer is closed, or the cluster was stopped.
            Unreachable: The node has failed for good, or this process's web server is stopping.
        """
        self._check_process()
        if shutdown.may_hold_server():
            shutdown.end_with_server(self._inbox, is_wait=True)
        held = self._inbox.take(None if timeout is None else _seconds("timeout", timeout))
        return None if held is None else Message(held, self._receiver)

    def fetch(self, queue: Queue) -> Message | None:
        """Return the next message of a queue, or None if it has none or is paused.

        It suits a program that polls. It ignores `prefetch`, and needs a consumer to which no queue is added. Threads take turns.

        Raises:
            InvalidRequest: As for `get`.
            NoQuorum, Unreachable: The cluster can't tell, or doesn't deliver a waiting message within 30 s.
        """
        self._check_process()
        if not isinstance(queue, Queue):
            raise InvalidRequest(f"queue={queue!r:.80}: give the result of cluster.queue(name)")
        with self._fetching:
            if (error := self._inbox.error) is not None:
                raise error.with_traceback(None)
            if (idle := self._demand).names:
                raise InvalidRequest(f"this consumer already receives from {next(iter(idle.names))!r}; use another consumer for `fetch`")
            if not self._expects(queue):
                return None
            held = sum(inbox is self._inbox for inbox in self._holdings().values())
            self._want(idle._replace(names={queue.name: ()}, prefetch=held + 1))
            try:
                return self._next_of(queue)
            finally:
                self._want(idle)

    def _next_of(self, queue: Queue) -> Message | None:
        until = time.monotonic() + FETCH_PATIENCE
        while (message := self.get(FETCH_CHECK)) is None:
            if not self._expects(queue):
                return self.get(0)
            if time.monotonic() >= until:
                raise Unreachable(
                    f"the cluster has delivered no message of {queue.name!r} for {FETCH_PATIENCE:g} s; check its status, and acknowledge "
                    "the messages that this process holds, because those under which processes have died come one after the other"
                )
        return message

    def _prefetched(self, queue: str) -> Message | None:
        """Return a message of one queue that `get` has not returned yet."""
        held = None if self._receiver.started_before_fork else self._inbox.take_of(queue)
        return None if held is None else Message(held, self._receiver)

    def _expects(self, queue: Queue) -> bool:
        """Return whether a message waits, or is on its way to or from this process."""
        waits, assigned = queue._offered()
        return waits or bool(assigned and assigned - self._holdings().keys())

    def _holdings(self) -> dict[tuple[str, int], Inbox]:
        try:
            holdings: dict[tuple[str, int], Inbox] = self._receiver.ask(Holdings())
        except pykka.ActorDeadError:
            raise Unreachable(ENDED) from None
        return holdings

    def close(self) -> None:
        """Hand back all messages, and wait until the cluster has all acknowledgements."""
        self._closed = True
        _finish(self._receiver, Close(self._inbox))

    def __next__(self) -> Message:
        try:
            message = self.get()
        except InvalidRequest:
            if self._closed:
                raise StopIteration from None
            raise
        assert message is not None
        return message

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _checked_prefetch(prefetch: int | None) -> int | None:
    if prefetch is not None and (not isinstance(prefetch, int) or isinstance(prefetch, bool) or prefetch < 0):
        raise InvalidRequest(f"prefetch={prefetch!r:.80}: give a whole number from 0, or None for no limit")
    return prefetch


# The answer for which a `_finish` has waited in vain, and since when. A process ends in several steps, which share one wait.
_overdue: Final[weakref.WeakKeyDictionary[Ref[ReceiverMessage], tuple[LightFuture, float]]] = weakref.WeakKeyDictionary()


def _finish(receiver: Ref[ReceiverMessage], message: Close | Flush) -> bool:
    """Wait for the last endings. Returns False if the receiver belongs to the parent."""
    if receiver.started_before_fork:
        return False
    earlier = _overdue.pop(receiver, None)
    began = time.monotonic() if earlier is None or earlier[0].done else earlier[1]
    with contextlib.suppress(pykka.ActorDeadError):
        answer = receiver.ask(message, block=False)
        if _comes_by(answer, began + IDLE_PATIENCE):
            return True
        _overdue[receiver] = answer, began
        if (actor := receiver.actor) is not None and actor.has_endings and not _comes_by(answer, began + CLOSE_PATIENCE):
            _LOG.warning("the cluster has not confirmed the last acknowledgements of a consumer, so those messages may be delivered again")
    return True


def _comes_by(answer: LightFuture, until: float) -> bool:
    with contextlib.suppress(pykka.Timeout):
        answer.get(timeout=until - time.monotonic())
    return answer.done


class Queues:
    """The queues and consumers of one cluster object."""

    def __init__(self, node: Callable[[], Link]) -> None:
        self._node = node
        self._combiner = Combiner(node)
        self._starting = forks.ProcessLock()
        self._link: Link | None = None
        self._receiver: Ref[ReceiverMessage] | None = None  # for that link

    def queue(self, name: str) -> Queue:
        return Queue(name, self._node, self._combiner)

    def consumer(self, prefetch: int | None, ttl: Duration, on_ready: Callable[[], object] | None) -> Consumer:
        link = self._node()
        with self._starting():
            receiver = self._receiver
            if receiver is None or link is not self._link or receiver.started_before_fork or not receiver.is_alive():
                receiver = self._receiver = Receiver.start(link)
                self._link = link
                _receiving.add(self)
                atexit.unregister(_close_all)
                atexit.register(_close_all)  # now, so that it runs before the exit handlers of the link
                if (util := sys.modules.get("multiprocessing.util")) is not None:  # its children skip `atexit`
                    util.Finalize(None, _flush_all, exitpriority=0)
        return Consumer(receiver, prefetch, ttl, on_ready)

    def close(self) -> None:
        receiver, self._receiver = self._receiver, None
        if receiver is not None and _finish(receiver, Close(None)):
            receiver.stop()

    def flush(self) -> None:
        if (receiver := self._receiver) is not None:
            _finish(receiver, Flush())


_receiving: Final[weakref.WeakSet[Queues]] = weakref.WeakSet()


def _close_all() -> None:
    for queues in tuple(_receiving):
        queues.close()


def _flush_all() -> None:
    for queues in tuple(_receiving):
        queues.flush()

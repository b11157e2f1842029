"""Handler actors run the application's code.

A user subclasses `HandlerActor`, starts it, and registers its reference. Each handler has its own thread, so a slow handler delays neither
Raft nor gossip. If a handler method raises an exception, even `SystemExit` or `asyncio.CancelledError`, the sender of the message gets the
error, and the node continues. The messages that a handler actor accepts are at the end of this module.
"""

from __future__ import annotations

import contextlib
import inspect
import struct
import tempfile
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, Protocol

import attrs
import pykka
from opentelemetry.trace import Span, SpanContext, SpanKind

from coterie.actors.errors import MAX_ERROR_TEXT, HandlerFailed, InvalidRequest, describe
from coterie.actors.messages import DeadLetter, Each, RegisterHandler, StartAt
from coterie.actors.reserve import require_spare
from coterie.actors.runtime import Actor, LightFuture, Ref
from coterie.actors.runtime.databases import FreshConnections
from coterie.actors.runtime.overrides import calls_inherited, locks_taken, needs_no_arguments
from coterie.actors.runtime.registry import InternalEntry
from coterie.actors.told import Outcome, TellCollector
from coterie.actors.tracing import TRACING, attributes_of, context_of
from coterie.proto import record_batch
from coterie.proto.command_state import chunk_blocks

METHODS: Final = (
    "handle_write",
    "handle_read",
    "handle_sync",
    "handle_dead_letter",
    "handle_apply",
    "handle_snapshot",
    "handle_restore",
    "applied_index",
)
MAX_FUNCTION: Final = 255  # characters of `RegisterHandler.function`
MAX_BATCH_TIME: Final = 0.05  # seconds after which a batch ends early, so that the handler actor can process other messages
FINISH_PAUSE: Final = 0.05  # seconds before a stopping handler returns the records that it gets
TOLD_PATIENCE: Final = 0.1  # seconds for which a handler waits for its tells, before it turns to its other messages
ALL_TOPICS: Final = "*"
REQUEUED: Final = "dead-letter-requeued"  # header of a record that was published again: the number of its dead letter
# Header of a requeued record: the name of the handler that had failed, unless it was the main one.
FOR_HANDLER: Final = "dead-letter-handler"
# Takes the place of a record that damage on a disk has destroyed. It is for a handler that doesn't exist, so all others skip it.
LOST_RECORD: Final[record_batch.Record] = [b"", None, {REQUEUED: "0", FOR_HANDLER: "coterie.lost"}]
OF_PROCESS: Final = "\0"  # separates the name of a per-process handler from its process, if several processes share the node
NAMED: Final = "handler-state-"  # prefix of the files in which a handler's state passes to another process
_UNTRACED: Final = contextlib.nullcontext()
_warned_of_helper: Final[weakref.WeakSet[type]] = weakref.WeakSet()
_warned_of_flush: Final[weakref.WeakSet[type]] = weakref.WeakSet()


@attrs.define(slots=True)
class Record:
    """The metadata of a published record.

    `handle_sync` receives it if the method has a third parameter, `record`.

    Attributes:
        seq: The sequence number in the topic, from 1.
        index: The Raft index of the log entry with the record.
        time: When the leader wrote the record's batch, in seconds since the epoch.
        attempt: 1 for the first call with this record, and one more after each failed call.
        headers: The headers of the publish.
    """

    topic: str
    seq: int
    index: int
    time: float
    attempt: int = 1
    headers: dict[str, str] | None = None


class HandlerActor(Actor[Any]):
    """The base class of the application's handlers.

    Override the methods that you need, and pass the class to `Cluster`, or call `start()` and send the reference in a `RegisterHandler`.

    Attributes:
        handler_name: The node's main handler has no name. It gets records, commands, writes and reads. Further handlers have names, and get
            only records. The node stores the position of each name, so use the same name after a restart.
        each: How often the handler gets each record. `node`: once on each node, in one of the processes that share it. When that process
            ends, another one continues. `process`: once in each process, for example for a view in memory.
        start_at: Where a new named or per-process handler begins: `now`, or at the `oldest` record that the node still has. If older
            records were removed, it gets a `ReplicationGap`. For the main handler, see `Config.deliver_from`.
        handler_topics: The topics of a named or per-process handler, as a pattern with the wildcards `*`, `?` and `[…]` of a shell. Other
            topics don't wait for this handler.
        flush_after_batch: Whether the actor calls the handler's own `flush()` after each batch of messages. None: it does, and warns once.
        on_receive_forwards: Whether the handler's own `on_receive` also gets the node's messages, and passes them to the inherited one.
            None: it does if it seems to call that method.
    """

    concern = "handler"

    handler_name: str = ""
    each: Each = "node"
    start_at: StartAt = "now"
    handler_topics: str = ALL_TOPICS
    flush_after_batch: bool | None = None
    on_receive_forwards: bool | None = None

    if TYPE_CHECKING:  # a subclass may use these names for values of any type
        log: Any
        node: Any
        ref: Any
        reply_to: Any
        flush: Any

    def __init__(self) -> None:
        super().__init__()
        _refuse_coroutines(self)
        # Names with two underscores can't collide with private names of subclasses.
        self.__wants_record = _takes(self.handle_sync, "record", after=2)
        self.__wants_letter_record = _takes(self.handle_dead_letter, "record", after=1)
        self.__wants_term = _takes(self.handle_write, "term", after=2)
        self.command_support = CommandSupport(
            *map(self.__overrides, ("handle_apply", "handle_snapshot", "handle_restore", "applied_index"))
        )
        self.__applied: dict[str, int] = {}  # {node id: the last command of this node that the handler has applied since it started}
        self.__finishes = False
        self.__told = TellCollector()
        # {(node, topic): (first seq, result)} of batches that have run, but whose tells were not confirmed in time.
        self.__withheld: dict[tuple[str, str], tuple[int, Delivered]] = {}
        # An `on_receive` that calls ours may surround the node's calls, for example with a lock. Other overrides never see them.
        self.__guess: bool | None = None  # made at the node's first call, unless `on_receive_forwards` is set
        # The errors of an override that expects only its own messages, as in `message["command"]`.
        self.__refusals: tuple[type[Exception], ...] = (AttributeError, LookupError, TypeError)
        self.__dispatched = False  # whether the current message has reached our `on_receive`
        self.__result: object = None  # what our `on_receive` has returned for the node's current call
        self.__returned_at_once = 0  # batches that a stopping handler returns without another pause
        self.__methods: dict[type, Callable[[Any], Any]] = {
            BeginRecords: lambda _: True,
            Deliver: self.__deliver,
            ApplyCommands: self.__apply,
            HandleReads: self.__handle_reads,
            HandleWrite: self.__answer,
            HandleRead: self.__answer,
            BeginCommands: self.__begin,
            SnapshotCommands: self.__snapshot,
            RestoreCommands: self.__restore,
        }

    # -- for subclasses -------------------------------------------------------------------------------------------------------

    def handle_write(self, op: str, request: bytes) -> bytes:
        """Answer a write. Runs only on the leader, whichever node got the request.

        An override may have a third parameter, `term`: the Raft term in which this node leads. Use it as a fencing token. The term never
        decreases from one write to the next, even on different nodes. If this node is paused during the call, another node may lead when it
        continues. A store that refuses terms lower than the highest one it has seen is safe from such late writes.
        """
        raise HandlerFailed(f"{type(self).__name__} does not override handle_write (op {op!r})")

    def handle_read(self, op: str, request: bytes) -> bytes:
        """Answer a read.

        Runs on the leader. A read with a `consistency` runs on the node that received the request.
        """
        raise HandlerFailed(f"{type(self).__name__} does not override handle_read (op {op!r})")

    def handle_sync(self, topic: str, data: bytes) -> None:
        """Handle a published record. Runs on every node, in order, once per record.

        After a crash of the node, the handler may receive some records again that it has already handled. To skip them, override this
        method with a third parameter, `record`. It gets a `Record`, whose `seq` is the record's number in the topic.
        """

    def handle_dead_letter(self, letter: DeadLetter) -> None:
        """Handle a dead letter. Runs on every node, whichever node's handler failed.

        Records of the dead-letter topic never go to `handle_sync`. If this method fails too often for a letter, the node skips the letter.
        An override may have a second parameter, `record`. It gets the `Record` of the letter in the dead-letter topic.
        """

    def handle_apply(self, index: int, op: str, data: bytes) -> bytes | None:
        """Apply a command. Runs on every node for every command, in the same order.

        The method must be deterministic: the same state and the same commands give the same results. If it raises an exception, the caller
        of the command gets `HandlerFailed`, and the command counts as applied.

        `index` is the number of the command, from 1. Numbers can be missing, because a retried command gets a new number but is not applied
        again.
        """
        raise HandlerFailed(f"{type(self).__name__} does not override handle_apply (op {op!r})")

    def handle_snapshot(self) -> Iterator[bytes]:
        """Yield the state as of the last command, in chunks of up to 16 MiB.

        The node applies no commands until the last chunk.
        """
        raise HandlerFailed(f"{type(self).__name__} does not override handle_snapshot")

    def handle_restore(self, chunks: Iterator[bytes]) -> None:
        """Replace the state with a snapshot of this node or another one.

        `chunks` yields the chunks of `handle_snapshot`.
        """
        raise HandlerFailed(f"{type(self).__name__} does not override handle_restore")

    def applied_index(self) -> int | None:
        """Return the index of the last command in the stored state, or 0 if none.

        Override this method if the handler stores its state itself, for example in a database. The node calls it when the handler is
        registered, and continues with the next command.

        If you don't override the method, the node assumes that the state is only in memory. A new handler then starts with the latest
        snapshot, or with the first command.
        """
        return None

    def on_message(self, message: Any) -> Any:
        """Handle a message that the application has sent to this actor."""
        self._actor_log.warning("unexpected message: a %s", type(message).__name__)
        return None

    # -- inbox ----------------------------------------------------------------------------------------------------------------

    def _finish_records(self, until: float | None = None) -> None:
        """Stop handling records after the current one. Any thread may call this.

        Args:
            until: Wait for the current record until this monotonic time. None: don't wait.
        """
        self.__finishes = True
        if until is None or self._actor_in_own_thread:
            return
        while self._actor_turn.acquire(timeout=max(0.0, until - time.monotonic())):
            finished = not self.__withheld or self.actor_stopped.is_set()
            self._actor_turn.release()
            if finished or time.monotonic() >= until:
                return
            time.sleep(FINISH_PAUSE)

    @property
    def _actor_concern(self) -> str:
        concern: object = inspect.getattr_static(self, "concern")
        return concern if isinstance(concern, str) else HandlerActor.concern

    def _actor_registry_entry(self) -> pykka.ActorRef[Any]:
        runs_function = "handler_function" in vars(self)  # coterie has started it for a topic function
        return InternalEntry(self) if runs_function or isinstance(self, ObjectHandler) else self._actor_ref

    def _actor_flush(self) -> None:
        if self.flush_after_batch is None:
            if not (self.__overrides("flush") and needs_no_arguments(self.flush)):
                return
            if type(self) not in _warned_of_flush:
                _warned_of_flush.add(type(self))
                self._actor_log.warning(
                    "coterie calls %s.flush() after each batch of messages; "
                    "set flush_after_batch = True in the class to keep that, or False if only your code should call it",
                    type(self).__name__,
                )
        elif not self.flush_after_batch:
            return
        self.flush()

    def _actor_receiver(self) -> Callable[[object], object]:
        return self.__route

    def __passes_on(self) -> bool:
        if self.on_receive_forwards is not None:
            return self.on_receive_forwards
        if self.__guess is None:
            self.__guess = calls_inherited(type(self), HandlerActor, "on_receive") or self.__guess_from_helpers()
        return self.__guess

    def __guess_from_helpers(self) -> bool:
        kind = type(self)
        if not calls_inherited(kind, HandlerActor, "on_receive", through_helpers=True):
            return False
        # 0.5.0 gave such an override no call of the node. So it may raise anything, or hold a lock that the methods take too.
        self.__refusals = (Exception,)
        forwards = locks_taken(kind, HandlerActor, "on_receive").isdisjoint(locks_taken(kind, HandlerActor, *METHODS))
        if kind not in _warned_of_helper:
            _warned_of_helper.add(kind)
            self._actor_log.warning(
                "%s.on_receive seems to forward through a helper, and coterie assumes on_receive_forwards = %s; "
                "set it in the class: True if on_receive should surround the node's calls, or False if it should get only your messages",
                kind.__name__,
                forwards,
            )
        return forwards

    def __route(self, message: object) -> object:
        """Handle a call of the node, whatever an override of `on_receive` does."""
        if message.__class__ not in self.__methods:
            return self.on_receive(message)
        if self.__passes_on():
            self.__dispatched = False
            try:
                answer = self.on_receive(message)
                if self.__result is not None and not isinstance(answer, type(self.__result)):
                    return self.__result  # the override has dropped it, and the node would repeat the call forever
                if self.__dispatched or isinstance(answer, Delivered):
                    return answer
            except self.__refusals:
                if self.__dispatched:
                    raise
            finally:
                self.__result = None
        return self.__dispatch(message)

    def on_receive(self, message: Any) -> Any:
        """Handle a message of the application, as in pykka. Calls `on_message`."""
        if message.__class__ not in self.__methods:
            return self.__dispatch(message)
        self.__dispatched = True
        self.__result = self.__dispatch(message)
        return self.__result

    def __dispatch(self, message: object) -> object:
        try:
            with FreshConnections():  # once for a batch of records, which ends at the first error
                return self.__methods.get(message.__class__, self.on_message)(message)
        except Exception:
            raise
        except BaseException as error:
            raise HandlerFailed(f"{type(self).__name__} raised {describe(error)}") from error

    def __deliver(self, message: Deliver) -> Delivered:
        """Handle a batch, and report that once a quorum has what the handler has told.

        Until then we report no progress, and the node offers the batch again. So reads and a stop never wait for a quorum.
        """
        if self.__withheld and not self.__confirm():
            return Delivered(0)
        place = message.node, message.topic
        if place in self.__withheld:
            first, result = self.__withheld.pop(place)
            if first == message.first_seq:
                offered = sum(len(batch.records) for batch in message.batches())
                if result.count + (result.error is not None) <= offered:
                    return result
                # A node that has restarted may offer fewer records.
                self.__withheld[place] = first + offered, Delivered(result.count - offered, result.error)
                return Delivered(offered)
        with self.__told:
            self.__withheld[place] = message.first_seq, self.__handle_batches(message)
        return self.__withheld.pop(place)[1] if self.__confirm() else Delivered(0)

    def __confirm(self) -> bool:
        outcome = self.__told.wait(TOLD_PATIENCE)
        if outcome is Outcome.LOST:
            self.__withheld.clear()
            time.sleep(FINISH_PAUSE)  # the records come again at once
        return outcome is Outcome.SETTLED

    def __handle_batches(self, message: Deliver) -> Delivered:
        plain = message.letters is None and not self.__wants_record and not TRACING.on
        topic, handle, done, until = message.topic, self.handle_sync, 0, time.monotonic() + MAX_BATCH_TIME
        if self.__finishes:
            if self.__returned_at_once:
                self.__returned_at_once -= 1
            else:
                time.sleep(FINISH_PAUSE)  # the node sends the records again at once, until it stops using this handler
                waiting: Any = self.actor_inbox  # with the records of other topics
                self.__returned_at_once = waiting.qsize()
            return Delivered(0)
        try:
            for batch in message.batches():
                before = done
                for record in batch.records:
                    if plain and record.__class__ is bytes:
                        handle(topic, record)
                    elif record.__class__ is not bytes and list(record) == LOST_RECORD:  # a socket gives tuples
                        pass
                    elif plain:
                        handle(topic, record_batch.content_of(record)[0])
                    else:
                        self.__handle_record(batch, done - before, record)
                    done += 1
                    if self.__finishes or time.monotonic() >= until:
                        return Delivered(done)
        except BaseException as error:  # noqa: BLE001 - this is application code; the sender logs the error and retries
            return Delivered(done, error)
        return Delivered(done)

    def __handle_record(self, batch: Deliver, at: int, published: record_batch.Record) -> None:
        data, headers = record_batch.content_of(published)
        seq = batch.first_seq + at if batch.first_seq else 0
        record = Record(batch.topic, seq, batch.index, batch.time, batch.attempt if at == 0 else 1, record_batch.visible(headers))
        letter = batch.letters[at] if batch.letters is not None else None
        with TRACING.current(_deliver_span(batch, record)) if TRACING.on else _UNTRACED:
            if letter is not None and self.__wants_letter_record:
                self.handle_dead_letter(letter, record=record)  # type: ignore[call-arg]
            elif letter is not None:
                self.handle_dead_letter(letter)
            elif self.__wants_record:
                self.handle_sync(batch.topic, data, record=record)  # type: ignore[call-arg]
            else:
                self.handle_sync(batch.topic, data)

    def __handle_reads(self, message: HandleReads) -> list[bytes | HandlerFailed]:
        answers: list[bytes | HandlerFailed] = []
        for op, data, trace in message.reads:
            try:
                answers.append(self.__answer(HandleRead(op, data, trace, message.node)))
            except HandlerFailed as error:
                answers.append(error)
        return answers

    def __answer(self, message: HandleRead) -> bytes:
        writes, op = isinstance(message, HandleWrite), message.op
        name = "handle_write" if writes else "handle_read"
        term = message.leadership.confirm() if message.leadership is not None else 0
        fencing = {"term": term} if writes and self.__wants_term else {}
        try:
            with _call_span(name, message.node, op, message.trace):
                answer = getattr(self, name)(op, message.data, **fencing)
        except HandlerFailed:
            raise
        except BaseException as error:
            raise HandlerFailed(f"{name}({op!r}) raised {describe(error)}") from error
        return _to_bytes(name, op, answer)

    # -- commands -------------------------------------------------------------------------------------------------------------

    def __overrides(self, name: str) -> bool:
        return getattr(getattr(self, name), "__func__", None) is not getattr(HandlerActor, name)

    def __apply(self, message: ApplyCommands) -> list[tuple[bool, bytes]]:
        until = time.monotonic() + MAX_BATCH_TIME
        outcomes: list[tuple[bool, bytes]] = []
        for index, op, data in message.commands:
            try:
                with _call_span("handle_apply", message.node, op, message.trace, index):
                    answer = self.handle_apply(index, op, data)
                outcomes.append((True, b"" if answer is None else _to_bytes("handle_apply", op, answer)))
            except BaseException as error:  # noqa: BLE001 - application code; the exception is the command's outcome
                text = str(error)[:MAX_ERROR_TEXT] if isinstance(error, HandlerFailed) else f"handle_apply({op!r}) raised {describe(error)}"
                outcomes.append((False, text.encode(errors="replace")))
            if time.monotonic() >= until:
                break
        self.__applied[message.node] = message.commands[len(outcomes) - 1][0]
        return outcomes

    def __begin(self, message: BeginCommands) -> int:
        index = self.applied_index()
        if index is None:
            return self.__applied.get(message.node, 0)
        if index.__class__ is not int or index < 0:
            raise HandlerFailed(f"applied_index() returned {index!r:.80}; return the index of the last command in the state, or 0")
        return index

    def __snapshot(self, message: SnapshotCommands) -> StateFile:
        return StateFile(message.directory, message.named, chain(message.first, chunk_blocks(self.handle_snapshot())))

    def __restore(self, message: RestoreCommands) -> bool:
        self.handle_restore(iter(message.chunks))
        self.__applied[message.node] = message.index
        return True


class ObjectHandler(HandlerActor):
    """Calls the handler methods of an object, which comes from `Config.app_handlers`."""

    def __init__(self, target: Any) -> None:
        for name in METHODS:
            if callable(getattr(target, name, None)):
                setattr(self, name, getattr(target, name))
        for name in ("handler_name", "each", "start_at", "handler_topics", "handler_function"):
            if hasattr(target, name):
                setattr(self, name, getattr(target, name))
        if self.each == "process" and not self.handler_name:  # otherwise all objects would get the name of this class
            self.handler_name = f"{type(target).__module__}.{type(target).__qualname__}"
        super().__init__()


def start_handlers(applications: Any) -> Iterator[tuple[Any, bool]]:
    """Start the handlers in `Config.app_handlers`.

    Yields the reference of each handler, and whether this function started it. Raises the errors of their constructors.
    """
    for application in applications if isinstance(applications, (list, tuple)) else [applications]:
        if isinstance(application, type) and issubclass(application, HandlerActor):
            yield application.start(), True
        elif hasattr(application, "actor_urn") and hasattr(application, "ask"):
            yield application, False
        elif application is not None:
            yield ObjectHandler.start(application), True


def finish_records(handlers: Iterable[Ref[Any]], patience: float) -> None:
    """Let handlers finish their current records before the application stops.

    Waits up to `patience` seconds. The node keeps the other records.
    """
    actors = [handler.actor for handler in handlers if not handler.started_before_fork and isinstance(handler.actor, HandlerActor)]
    for actor in actors:
        actor._finish_records()
    until = time.monotonic() + patience
    for actor in actors:
        actor._finish_records(until)


def complete(registration: RegisterHandler) -> RegisterHandler:
    """Fill the missing fields of a registration from the handler's attributes.

    Raises:
        InvalidRequest: `ref` is not a running handler, or a value is not valid.
    """
    ref = registration.ref
    if not (isinstance(ref, Ref) and ref.is_alive() and not ref.started_before_fork):
        raise InvalidRequest(f"ref={ref!r} is not a running HandlerActor; pass the reference that its start() returned")
    values: dict[str, Any] = {}
    for field, attribute, valid in (
        ("name", "handler_name", None),
        ("each", "each", ("node", "process", "cluster") if getattr(ref.actor, "takes_turns", False) else ("node", "process")),
        ("start_at", "start_at", ("now", "oldest")),
        ("topics", "handler_topics", None),
    ):
        given = getattr(registration, field)
        values[field] = value = getattr(ref.actor, attribute, ALL_TOPICS if field == "topics" else None) if given is None else given
        if isinstance(value, str) and (not valid or value in valid):
            continue
        remedy = f"use {' or '.join(map(repr, valid)) if valid else 'a string'}"
        if field == "each" and value == "cluster":
            remedy += '; only a function with @cluster.on(topic, each="cluster") runs once in the cluster'
        if (
            given is not None
            or not isinstance(ref.actor, HandlerActor)
            or (field != "name" and (values["name"] or values["each"] == "process"))
        ):
            raise InvalidRequest(f"{field}={value!r}: {remedy}")
        # A main handler may be older than these attributes, and use their names for something else.
        values[field] = getattr(HandlerActor, attribute)
        ref.actor._actor_log.warning("ignored the handler's attribute %s=%.80r; if it is meant for coterie, %s", attribute, value, remedy)
    if values["each"] == "process" and not values["name"]:
        values["name"] = f"{ref.actor_class.__module__}.{ref.actor_class.__qualname__}"  # the main handler is one for each node
    if values["topics"] != ALL_TOPICS and not values["name"]:
        raise InvalidRequest(f"topics={values['topics']!r}: the main handler gets all topics; give this handler a name")
    if registration.name is None and values["name"] and (unused := _only_for_main(ref.actor)):
        ref.actor._actor_log.warning(
            "%s of the handler %r never runs: only the main handler gets such calls, and it has no handler_name", unused, values["name"]
        )
    function = getattr(ref.actor, "handler_function", None)
    return attrs.evolve(registration, function=function[:MAX_FUNCTION] if isinstance(function, str) else None, **values)


def _only_for_main(handler: object) -> str:
    """Return an overridden method that only runs in a main handler, or ""."""
    for name in ("handle_write", "handle_read", "handle_apply"):
        if hasattr(handler, name) and getattr(getattr(handler, name), "__func__", None) is not getattr(HandlerActor, name):
            return name
    return ""


def _takes(method: Callable[..., Any], name: str, after: int) -> bool:
    """Return whether a method takes `name` after its `after` positional arguments."""
    parameters = inspect.signature(method).parameters
    return name in parameters and (parameters[name].kind is inspect.Parameter.KEYWORD_ONLY or name not in list(parameters)[:after])


def _refuse_coroutines(handler: HandlerActor) -> None:
    """Raise InvalidRequest if a handler method is a coroutine or a generator.

    A call would not run its code, so records would wrongly count as handled. Only `handle_snapshot` may be a generator.
    """
    for name in METHODS:
        method = getattr(handler, name)
        if inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method):
            raise InvalidRequest(
                f"{name} must not be `async def`. Make it a plain method; inside it, run coroutines on your event loop with "
                "asyncio.run_coroutine_threadsafe(coroutine, loop).result(timeout)"
            )
        if inspect.isgeneratorfunction(method) and name != "handle_snapshot":
            raise InvalidRequest(f"{name} must not be a generator; return the result instead of yielding it")


def _to_bytes(method: str, op: str, answer: Any) -> bytes:
    if isinstance(answer, (bytes, bytearray, memoryview)):
        return bytes(answer)
    raise HandlerFailed(f"{method}({op!r}) returned {type(answer).__name__}; it must return bytes")


# -- spans ------------------------------------------------------------------------------------------------------------------------


def _deliver_span(batch: Deliver, record: Record) -> Span:
    """Start the span of one record.

    The parent is the span in which this node applied the batch. If the record was published in another trace, the parent is the span of the
    publish.
    """
    applied, published = batch.trace, context_of(record.headers)
    related = [context for context in (applied, published) if context is not None]
    parent = applied if published is None or (applied is not None and applied.trace_id == published.trace_id) else published
    place = {"coterie.seq": record.seq, "coterie.index": record.index, "coterie.attempt": record.attempt}
    attributes = attributes_of(batch.node, "deliver", record.topic, "process", place)
    links = [context for context in related if context is not parent]
    return TRACING.start(f"deliver {record.topic}", SpanKind.CONSUMER, [parent] if parent is not None else [], attributes, links)


def _call_span(method: str, node: str, op: str, parent: SpanContext | None, command: int = 0) -> contextlib.AbstractContextManager[Any]:
    """Return a context manager with a span for a handler call, if it is traced."""
    if parent is None or not TRACING.on:
        return _UNTRACED
    attributes = {"coterie.node": node, "coterie.op": op} | ({"coterie.command": command} if command else {})
    return TRACING.current(TRACING.start(method.replace("_", " "), SpanKind.INTERNAL, [parent], attributes))


# -- messages ---------------------------------------------------------------------------------------------------------------------


@attrs.define(eq=False)
class BeginRecords:
    """Tell a per-process handler where it begins.

    A shared node doesn't store this position, but its processes do. The node sends it again after it has skipped old records.

    Attributes:
        cursors: {topic: next record}.
    """

    cursors: dict[str, int]


@attrs.define(eq=False)
class GetTurn:
    """Ask the handler of a function with `each="cluster"` for its token, or 0."""


@attrs.define(eq=False)
class Deliver:
    """Ask a handler actor to handle a topic's records in order. Returns Delivered.

    Attributes:
        first_seq: The sequence number of the first record. 0: unknown.
        index: Raft index of the log entry with the records.
        time: When the leader wrote the batch, in seconds since the epoch.
        attempt: Number of the attempt to handle the first record, from 1.
        node: The node that sends this message.
        trace: The span context in which the node applied the log entry. None without tracing.
        letters: Only for the dead-letter topic: each record as a DeadLetter, or None for a record that is not a dead letter.
        later: (records, index, time) of the following batches. Processes with an older version ignore them, and get them again.
        token: For a function with `each="cluster"`: the token with which the process must hold the function's lock.
    """

    topic: str
    first_seq: int
    records: list[record_batch.Record]
    index: int
    time: float
    attempt: int = 1
    node: str = ""
    trace: SpanContext | None = None
    letters: list[DeadLetter | None] | None = None
    later: Sequence[tuple[list[record_batch.Record], int, float]] = ()
    token: int = 0

    def without_hidden_headers(self) -> Deliver:
        """Return a copy for another process, whose version may not hide them."""
        later = [(record_batch.without_hidden(records), index, written) for records, index, written in self.later]
        return attrs.evolve(self, records=record_batch.without_hidden(self.records), later=later)

    def batches(self) -> Iterator[Deliver]:
        """Yield this batch, and then each of `later`."""
        yield self
        seq = self.first_seq + len(self.records)
        for records, index, written in self.later:
            yield Deliver(self.topic, seq, records, index, written, node=self.node)
            seq += len(records)


@attrs.define(eq=False)
class Delivered:
    """The reply to `Deliver`.

    Attributes:
        count: Number of records that the handler has handled.
        error: The exception that the handler raised for the next record, if any.
    """

    count: int
    error: BaseException | None = None

    @classmethod
    def of(cls, answer: LightFuture) -> Delivered:
        """Return the result of a `Deliver`.

        If the handler actor itself failed, that counts as an error for the first record.
        """
        if answer.error is not None:
            return cls(0, answer.error)
        result = answer.get()
        if isinstance(result, cls):
            return result
        return cls(0, TypeError(f"the handler actor answered {type(result).__name__}; is it a HandlerActor?"))


class LeadershipCheck(Protocol):
    """Confirms that the node which sent a request still leads."""

    def confirm(self) -> int:
        """Return the term in which the node leads. Raises NotLeader.

        May block for a round trip to a quorum.
        """
        ...


@attrs.define(frozen=True)
class HandleRead:
    """Ask a handler actor to answer a read. Returns bytes.

    Attributes:
        trace: The span context of the request. None if it is not traced.
        node: The node that sends this message.
        leadership: Checks whether the node still leads. The handler actor calls this just before the application's code, because the
            message may have waited in the inbox. None: no check.
    """

    op: str
    data: bytes
    trace: SpanContext | None = None
    node: str = ""
    leadership: LeadershipCheck | None = None


@attrs.define(frozen=True)
class HandleWrite(HandleRead):
    """Ask a handler actor to answer a write. Returns bytes."""


@attrs.define(eq=False)
class HandleReads:
    """Ask a handler actor to answer several reads.

    Returns a list with the bytes or the HandlerFailed of each read.

    Attributes:
        reads: [(op, data, span context)].
    """

    reads: list[tuple[str, bytes, SpanContext | None]]
    node: str


@attrs.define(frozen=True)
class CommandSupport:
    """Which of the methods for commands a handler overrides.

    Attributes:
        applies: `handle_apply`.
        snapshots: `handle_snapshot`.
        restores: `handle_restore`.
        keeps: `applied_index`.
    """

    applies: bool = False
    snapshots: bool = False
    restores: bool = False
    keeps: bool = False


@attrs.define(frozen=True)
class SetHandler:
    """Tell an actor which handler is registered now. `ref` is None if none is."""

    ref: Any
    commands: CommandSupport = attrs.field(factory=CommandSupport)


@attrs.define(frozen=True)
class AwaitCommands:
    """Wait until this node's handler has applied the first `commands` commands.

    Returns True, immediately if the handler doesn't support commands.

    Raises:
        HandlerFailed: The handler can't continue.
    """

    commands: int


@attrs.define(frozen=True)
class BeginCommands:
    """Ask a handler actor which command of `node` it has applied last.

    Returns the command's index, or 0 if there is none.
    """

    node: str


@attrs.define(eq=False)
class ApplyCommands:
    """Ask a handler actor to apply commands of `node`, in order.

    Returns [(succeeded, result)]. The result is what `handle_apply` returned, or the text of its exception. If the commands take longer
    than `MAX_BATCH_TIME`, the handler stops early, and the list has results for the first commands only.

    Attributes:
        commands: [(index, op, data)].
        trace: See `Deliver`.
    """

    node: str
    commands: list[tuple[int, str, bytes]]
    trace: SpanContext | None = None


@attrs.define(frozen=True)
class SnapshotCommands:
    """Ask a handler actor for a snapshot of its state as of the last command.

    Returns a StateFile. Raises OSError, ValueError, and the errors of `handle_snapshot`.

    Attributes:
        directory: Where to create the file. None: the system's temporary directory.
        first: The blocks with which the file begins.
        named: See `StateFile`.
    """

    directory: Path | None
    first: Iterable[bytes] = ()
    named: bool = False


@attrs.define(frozen=True)
class RestoreCommands:
    """Ask a handler actor to replace its state with a snapshot. Returns True.

    The snapshot contains the state after command `index` of `node`.
    """

    node: str
    index: int
    chunks: Iterable[bytes]


HandlerMessage = BeginRecords | Deliver | HandleRead | HandleReads | BeginCommands | ApplyCommands | SnapshotCommands | RestoreCommands


class StateFile(Iterable[bytes]):
    """A temporary file with the blocks of a handler's state.

    `proto.command_state` defines the blocks. The receiver must close the file.

    Args:
        named: Whether the file has a path, so that another process can take it over.
    """

    _LENGTH: Final = struct.Struct(">I")

    def __init__(self, directory: Path | None, named: bool = False, blocks: Iterable[bytes] = ()) -> None:
        create: Any = partial(tempfile.NamedTemporaryFile, prefix=NAMED, delete=False) if named else tempfile.TemporaryFile
        self._file: IO[bytes] = create(dir=directory)
        self._path = self._file.name if named else None  # to delete
        self._directory = directory
        self.blocks = self.size = 0
        self._close_if_dropped()
        try:
            for block in blocks:
                self.append(block)
        except BaseException:
            self.close()
            raise

    def _close_if_dropped(self) -> None:
        """Close the file even if its receiver stops before it arrives."""
        weakref.finalize(self, _close_quietly, self._file).atexit = False

    def append(self, block: bytes) -> None:
        require_spare(self._directory, self.size, len(block))
        self._file.write(self._LENGTH.pack(len(block)) + block)
        self._file.flush()  # a full disk must fail the writer, not the reader in its transaction
        self.blocks += 1
        self.size += len(block)

    def __iter__(self) -> Iterator[bytes]:
        self._file.seek(0)
        while head := self._file.read(self._LENGTH.size):
            yield self._file.read(self._LENGTH.unpack(head)[0])

    def close(self) -> None:
        _close_quietly(self._file)
        if self._path is not None:
            Path(self._path).unlink(missing_ok=True)

    def give_away(self) -> tuple[str, int, int]:
        """Close a named file, and return what another process needs for `take_over`."""
        self._path = None
        self.close()
        return self._file.name, self.blocks, self.size

    @classmethod
    def take_over(cls, path: str, blocks: int, size: int) -> StateFile:
        """Open a file that another process has given away, and unlink it."""
        file = cls.__new__(cls)
        file._file = Path(path).open("rb")  # noqa: SIM115 - `close` closes it
        Path(path).unlink()
        file._path, file.blocks, file.size = None, blocks, size
        file._close_if_dropped()
        return file


def _close_quietly(file: IO[bytes]) -> None:
    with contextlib.suppress(OSError):  # nobody needs the bytes that a full disk refuses
        file.close()

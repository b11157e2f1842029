"""Handler actors run the application's code.

A user subclasses `HandlerActor`, starts it, and registers its reference. Each handler has its own thread, so a slow handler delays neither
Raft nor gossip. If a handler method raises an exception, even `SystemExit` or `asyncio.CancelledError`, the sender of the message gets the
error, and the node continues. `handler_messages` has the messages that a handler actor accepts.
"""

from __future__ import annotations

import contextlib
import inspect
import time
import weakref
from collections.abc import Callable, Iterator
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

import attrs
import pykka
from opentelemetry.trace import Span, SpanContext, SpanKind

from coterie.actors.deliberate import FreeAttempt, is_deliberate, ungrouped
from coterie.actors.errors import MAX_ERROR_TEXT, HandlerFailed, InvalidRequest, describe
from coterie.actors.handler_messages import (
    ALL_TOPICS,
    ApplyCommands,
    BeginCommands,
    BeginRecords,
    CommandSupport,
    Deliver,
    Delivered,
    HandleRead,
    HandleReads,
    HandleWrite,
    RestoreCommands,
    SnapshotCommands,
)
from coterie.actors.host_process.annotations import written_signature
from coterie.actors.messages import DeadLetter, Each, StartAt
from coterie.actors.orm.databases import FreshConnections
from coterie.actors.pending_publishes import Outcome, Refusal, TellCollector
from coterie.actors.runtime import Actor
from coterie.actors.runtime.registry import InternalEntry
from coterie.actors.sender import Attempt
from coterie.actors.state_file import StateFile
from coterie.actors.tracing import TRACING, attributes_of, context_of
from coterie.proto import record_batch
from coterie.proto.command_state import chunk_blocks
from coterie.proto.dead_letter import FIRST_SEQ
from coterie.proto.erasure import is_placeholder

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
MAX_BATCH_TIME: Final = 0.05  # A batch ends early after this many seconds, so that the handler actor can process other messages.
FINISH_PAUSE: Final = 0.05  # A stopping handler waits this many seconds before it returns the records that it gets.
TOLD_PATIENCE: Final = 0.1  # A handler waits this many seconds for its tells, before it turns to its other messages.
_UNTRACED: Final = contextlib.nullcontext()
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
    # This is the name of the class of the record's value, or "" for plain data.
    _class_name: str = attrs.field(default="", init=False, eq=False, repr=False)


@attrs.define(slots=True)
class _Place:
    """The record at which a handler is."""

    handler: str = ""
    node: str = ""
    topic: str = ""
    first_seq: int = 0  # The batch begins with this record.
    done: int = 0  # The handler has finished this many records of the batch.
    requeued: tuple[str, int, str] = ("", 0, "")  # The latest requeued record has this topic and seq, and had this seq at first.

    def begin(self, handler: str, batch: Deliver) -> None:
        self.handler, self.node, self.topic = handler, batch.node, batch.topic
        self.first_seq = batch.first_seq
        self.done = 0

    def describe(self) -> str:
        seq = self.first_seq + self.done
        return f"record {self.requeued[2] if self.requeued[:2] == (self.topic, seq) else seq} of {self.topic} in {self.handler}"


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
        strict: Whether a record that fails keeps its place, and runs again. With False, or with `each="process"`, it becomes a dead letter
            after `Config.repl_attempts` attempts.
        flush_after_batch: Whether the actor calls the handler's own `flush()` after each batch of messages. None: it does, and warns once.
        on_receive_forwards: Whether the handler's own `on_receive` also gets the node's messages, and passes them to the inherited one.
            A class that overrides `on_receive` must set this. Overriding `on_message` is simpler.
    """

    concern = "handler"

    handler_name: str = ""
    each: Each = "node"
    start_at: StartAt = "now"
    handler_topics: str = ALL_TOPICS
    strict: bool = True
    flush_after_batch: bool | None = None
    on_receive_forwards: bool | None = None

    if TYPE_CHECKING:  # A subclass may use these names for values of any type.
        log: Any
        node: Any
        ref: Any
        reply_to: Any
        flush: Any

    def __init__(self) -> None:
        super().__init__()
        _refuse_coroutines(self)
        if self.on_receive_forwards is None and self.__overrides("on_receive"):
            raise InvalidRequest(
                f"{type(self).__name__} overrides on_receive, so coterie can't tell whether that method should get the node's messages; "
                "rename it to on_message, or set on_receive_forwards in the class: False if it gets only your messages, "
                "or True if it passes the others to super().on_receive"
            )
        # Names with two underscores can't collide with private names of subclasses.
        self.__wants_record = _takes(self.handle_sync, "record", after=2)
        self.__wants_letter_record = _takes(self.handle_dead_letter, "record", after=1)
        self.__wants_term = _takes(self.handle_write, "term", after=2)
        self.command_support = CommandSupport(
            *map(self.__overrides, ("handle_apply", "handle_snapshot", "handle_restore", "applied_index"))
        )
        # This maps a node's id to that node's last command that the handler has applied since it started.
        self.__applied: dict[str, int] = {}
        self.__finishes = False
        self.__place = place = _Place()
        self.__told = TellCollector(lambda: place.done)
        # One attempt covers a whole batch, since a record that fails ends its batch.
        self.__attempt = Attempt(self.__place.describe)
        # This maps (node, topic) to the (first seq, result) of a batch that has run, but whose tells were not confirmed in time.
        self.__withheld: dict[tuple[str, str], tuple[int, Delivered]] = {}
        # This maps (node, topic) to the seq after a batch with a refused tell. The records before that seq run one at a time,
        # so that the retries of the failing record don't repeat the later ones.
        self.__singly_until: dict[tuple[str, str], int] = {}
        self.__dispatched = False  # This is true once the current message has reached our `on_receive`.
        self.__result: object = None  # Our `on_receive` has returned this value for the node's current call.
        self.__returned_at_once = 0  # A stopping handler returns this many more batches without another pause.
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
        runs_function = "handler_function" in vars(self)  # Such an actor was started by coterie for a topic function.
        return InternalEntry(self) if runs_function or isinstance(self, ObjectHandler) else self._actor_ref

    def _actor_flush(self) -> None:
        if self.flush_after_batch is None:
            if not (self.__overrides("flush") and _needs_no_arguments(self.flush)):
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

    def __route(self, message: object) -> object:
        """Handle a call of the node, whatever an override of `on_receive` does."""
        if message.__class__ not in self.__methods:
            return self.on_receive(message)
        if self.on_receive_forwards:
            self.__dispatched = False
            try:
                answer = self.on_receive(message)
                if self.__result is not None and not isinstance(answer, type(self.__result)):
                    return self.__result  # The override has dropped the result, and the node would repeat the call forever.
                if self.__dispatched or isinstance(answer, Delivered):
                    return answer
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
            # One check of the connections serves a whole batch of records, since the batch ends at the first error.
            with FreshConnections():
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
        self.__place.begin(self.handler_name, message)
        with self.__told, self.__attempt:
            self.__withheld[place] = message.first_seq, self.__handle_batches(message)
        return self.__withheld.pop(place)[1] if self.__confirm() else Delivered(0)

    def __confirm(self) -> bool:
        outcome = self.__told.wait(TOLD_PATIENCE)
        if outcome is Outcome.LOST:
            self.__withheld.clear()
            time.sleep(FINISH_PAUSE)  # Without a pause, the records would come again at once.
        if outcome is Outcome.SETTLED and (refusal := self.__told.take_refusal()) is not None:
            self.__fail_record(refusal)
        return outcome is Outcome.SETTLED

    def __fail_record(self, refusal: Refusal) -> None:
        """End the latest batch at the record whose tell was refused."""
        place = self.__place.node, self.__place.topic
        first, result = self.__withheld[place]
        if refusal.position < result.count:  # Otherwise the record has raised an error of its own.
            self.__withheld[place] = first, Delivered(refusal.position, refusal.error)
            self.__singly_until[place] = max(first + result.count, self.__singly_until.get(place, 0))

    def __runs_singly(self, message: Deliver) -> bool:
        place = message.node, message.topic
        if message.first_seq < self.__singly_until.get(place, 0):
            return True
        self.__singly_until.pop(place, None)
        return False

    def __handle_batches(self, message: Deliver) -> Delivered:
        plain = message.letters is None and not self.__wants_record and not TRACING.on
        topic, handle, done, until = message.topic, self.handle_sync, 0, time.monotonic() + MAX_BATCH_TIME
        if self.__finishes:
            if self.__returned_at_once:
                self.__returned_at_once -= 1
            else:
                time.sleep(FINISH_PAUSE)  # The node sends the records again at once, until it stops using this handler.
                waiting: Any = self.actor_inbox  # The inbox holds the records of other topics.
                self.__returned_at_once = waiting.qsize()
            return Delivered(0)
        if self.__singly_until and self.__runs_singly(message):
            until = 0.0
        place, told = self.__place, self.__told
        try:
            for batch in message.batches():
                before = done
                for record in batch.records:
                    place.done = done
                    if plain and record.__class__ is bytes:
                        handle(topic, record)
                    elif record.__class__ is not bytes and not record[0] and is_placeholder(record):
                        pass
                    elif plain:
                        handle(topic, record_batch.content_of(record)[0])
                    else:
                        self.__handle_record(batch, done - before, record)
                    done += 1
                    if self.__finishes or told.expects_refusal or time.monotonic() >= until:
                        return Delivered(done)
        except FreeAttempt:  # The node offers the record again.
            return Delivered(done)
        except BaseException as error:  # noqa: BLE001
            # Application code may raise anything. The sender logs the error and retries.
            # A group of errors can't travel to a node in another process, so its first error stands for a deliberate one.
            return Delivered(done, next(ungrouped(error)) if is_deliberate(error) else error)
        return Delivered(done)

    def __handle_record(self, batch: Deliver, at: int, published: record_batch.Record) -> None:
        data, headers = record_batch.content_of(published)
        seq = batch.first_seq + at if batch.first_seq else 0
        record = Record(batch.topic, seq, batch.index, batch.time, batch.attempt if at == 0 else 1, record_batch.visible(headers))
        record._class_name = headers.get(record_batch.CLASS_HEADER, "") if headers else ""
        if headers and FIRST_SEQ in headers:
            self.__place.requeued = batch.topic, seq, headers[FIRST_SEQ]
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
            except BaseException as error:  # noqa: BLE001
                # Application code may raise anything. The exception is the command's outcome.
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
        for name in ("handler_name", "each", "start_at", "handler_topics", "handler_function", "strict"):
            if hasattr(target, name):
                setattr(self, name, getattr(target, name))
        if self.each == "process" and not self.handler_name:  # Without this name, all objects would get the name of this wrapper class.
            self.handler_name = f"{type(target).__module__}.{type(target).__qualname__}"
        super().__init__()


def _takes(method: Callable[..., Any], name: str, after: int) -> bool:
    """Return whether a method takes `name` after its `after` positional arguments."""
    parameters = written_signature(method).parameters
    return name in parameters and (parameters[name].kind is inspect.Parameter.KEYWORD_ONLY or name not in list(parameters)[:after])


def _needs_no_arguments(method: object) -> bool:
    """Return whether `method()` is a valid call."""
    if not callable(method):
        return False
    try:
        written_signature(method).bind()
    except TypeError:
        return False
    except ValueError:  # Some built-in methods have no signature.
        pass
    return True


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

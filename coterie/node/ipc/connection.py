"""One connection between a node and a process of its service.

Both sides send requests and answer them. A frame is a length followed by msgpack arrays.
Each array has a kind, the number of the request (0 if nobody waits for an answer), and the content.
All waiting messages go into one frame, so batches grow with the load.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import queue
import socket
import struct
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from typing import IO, Any, ClassVar, Final, cast

import pykka

from coterie.actors.errors import CoterieError, Indeterminate, InvalidRequest, NoQuorum, PayloadTooLarge, describe
from coterie.actors.handler_messages import Deliver, Delivered
from coterie.actors.host_process import forks, green
from coterie.actors.messages import Apply, GetFailure, Publish, Published, Request
from coterie.actors.messages.requests import shown_name
from coterie.actors.replication.publish_run import PublishRun, RunReply
from coterie.actors.runtime import LATER, LightFuture
from coterie.actors.tracing import Traced
from coterie.mesh.cache.messages import CacheChange, CacheRead
from coterie.node.ipc.codec import MAX_BYTES, Unreadable, build, decoder, encode, encoder
from coterie.node.ipc.messages import CallHandler
from coterie.state.messages import STATE_COMMANDS, AppliedBatch, StateBatch, StateCommand, StateRead, unknown_batch
from coterie.transport.logs import Log
from coterie.transport.stream import hang_up, limit_sends, send_all

HEAD: Final = struct.Struct(">I")
READ_BYTES: Final = 1 << 18
BATCH_BYTES: Final = 1 << 22  # A frame ends with the array that takes it beyond this many bytes.
MAX_ITEM: Final = MAX_BYTES - BATCH_BYTES  # One encoded array has at most this many bytes.
BATCH_ITEMS: Final = 1024
DRAIN_INTERVAL: Final = 0.01  # `drain` checks the connections at this interval, in seconds.
# The application may have restored the default action of SIGPIPE, which ends the process.
NO_SIGNAL: Final = getattr(socket, "MSG_NOSIGNAL", 0)
AT_ONCE: Final = int(socket.MSG_DONTWAIT) | NO_SIGNAL
RUN_LENGTH: Final = 256  # A run has at most this many publishes.
RUN_DATA: Final = 4096  # A publish may join a run if its data has at most this many bytes. A larger one would gain little.
DIRECT_BYTES: Final = 1 << 16  # A request on a `DirectConnection` has at most this many bytes, which the socket takes at once.
MESSAGE_BYTES: Final = 1024  # A waiting message takes about this many bytes of memory besides its data.
# Beyond this many unsent bytes, an error replaces each large answer. The limit is needed because a small request can have a large answer.
MAX_UNREAD: Final = 512 << 20
LOG: Final = Log("coterie.process")

_ASK, _REPLY, _FAILED = range(3)
_PUBLISH, _PUBLISHED = 3, 4  # The fields of the most frequent messages directly follow these tags, which halves the time to encode them.
_RUN, _RUN_PUBLISHED = 5, 6  # These tags mark a run, which is the publishes of one topic that wait together, and its answers.
_DELIVER, _DELIVERED = 7, 8
_CACHE = 9  # Only a `DirectConnection` carries this tag.
# These are the short forms for the shared state. A process sends them only to the node of its own host.
_COMMAND, _READ = 10, 11
_APPLIED = 12  # This tag only answers a `_COMMAND`, so the other side is sure to know it.
_COMMANDS: Final = {kind.__name__: kind for kind in STATE_COMMANDS}

Item = list[Any] | bytes  # An item is an array of simple values, or an array that is already encoded.
Unanswered = Sequence[tuple[Any, LightFuture]]  # Each pair holds a request and the future of its answer.


class Connection:
    """Sends requests and answers those of the other side.

    Args:
        respond: Called in the reader's thread with each request and the future for its answer. Must not block.
            Returns the answer, or LATER if it resolves the future later.
        closed: Called with this connection and the unanswered requests when it has ended, and again for requests that come later.
            The calls report the requests of each thread in order. May run in any thread.
        on_garbage: Called before the connection closes because the other side has sent invalid data.

    Attributes:
        unsent: Bytes of memory in messages that the other side has not taken yet. The sender must limit them.
        local: Whether the other side runs on this machine, so that it may pass files.
        max_frame: The most bytes that the other side may send in one frame.
    """

    local: ClassVar[bool] = True
    max_frame = MAX_BYTES

    def __init__(
        self,
        sock: socket.socket,
        name: str,
        respond: Callable[[Any, LightFuture], Any],
        closed: Callable[[Connection, Unanswered], object],
        on_garbage: Callable[[], object] = lambda: None,
    ) -> None:
        self._sock, self._respond, self._on_closed, self._on_garbage = sock, respond, closed, on_garbage
        _connections.add(self)
        _prepare(sock)
        # A green socket waits for room in spite of MSG_DONTWAIT, so only the writer thread sends on it.
        self._green = bool(green.patcher())
        self._numbers = itertools.count(1)
        self._asked: dict[int, tuple[Any, LightFuture]] = {}
        self.alone = False  # This flag is true if nothing else arrived with the message that `respond` gets.
        self._unpacker: Any = None  # Only the reader thread uses the unpacker.
        # This is the number of the other side's last request. Its answer is sent at once, since no further one is likely to follow soon.
        self._latest = 0
        # The lock guards the fields below, and keeps requests out of `_asked` after the connection has ended.
        self._lock = threading.Lock()
        self._waiting: list[Item] = []  # These items are not sent yet.
        self.unsent = 0
        self._run: list[Any] | None = None  # This is the last waiting item, if it is a run that further publishes may join.
        self._pack = encoder().pack  # This function is faster than `encode`, but only the thread that is sending may use it.
        self._rest = b""  # These bytes are the remainder of a partly sent frame.
        self._idle, self._closed = True, False  # The connection is idle while no thread sends.
        self._reported = False  # This flag is true once the reader has passed its last requests to `closed`.
        self._wake: queue.SimpleQueue[None] = green.new_queue()
        self._writer = forks.own_thread(f"{name}-writer", self._write)
        self._reader = forks.own_thread(name, self._read)

    def start(self) -> None:
        """Start the threads. Raises RuntimeError if the system refuses to create one."""
        self._writer.start()
        try:
            self._reader.start()
        except RuntimeError:
            self._closed = self._reported = True
            self._wake.put(None)  # This wake-up ends the writer thread.
            raise

    @property
    def max_item(self) -> int:
        """The most bytes that the other side accepts in one message."""
        return MAX_ITEM

    @property
    def busy(self) -> bool:
        """Whether requests to the other side are unanswered."""
        return bool(self._asked)

    @property
    def closed(self) -> bool:
        return self._closed

    @property
    def backlog(self) -> int:
        """The number of messages that the other side has not taken yet."""
        return len(self._waiting)

    def unanswered(self) -> dict[int, tuple[Any, LightFuture]]:
        """Return {number: (request, future of its answer)} for all unanswered requests."""
        return dict(self._asked)

    def give_up(self, number: int) -> bool:
        """Ignore the answer of a request. Returns False if it has just arrived."""
        return self._asked.pop(number, None) is not None

    def ask(self, message: Any, answer: LightFuture, at_once: bool = False) -> None:
        """Send a request. Never blocks.

        Args:
            answer: Gets the answer. The caller of `closed` resolves it if there will be none.
            at_once: Send it from this thread if possible, since the caller waits. Otherwise the writer sends it with others.
        """
        if message.__class__ is Publish and self._join_run(message, answer):
            return
        number = _signed(next(self._numbers), message)
        try:  # The request is encoded here, so that the caller gets the error for a value that can't be encoded.
            item = encode(_request(number, message, self.local))
        except (TypeError, ValueError, OverflowError) as error:
            answer.fail(InvalidRequest(f"{shown_name(message)}: a field has a wrong type or value: {error}"))
            return
        if len(item) > self.max_item:
            answer.fail(PayloadTooLarge(f"{shown_name(message)} has {len(item)} bytes, and the limit is {self.max_item}; split it"))
            return
        self._asked[number] = message, answer
        # Until `_reported`, the reader reports this request, after the earlier ones.
        if not self._send(item, at_once) and self._reported and self._asked.pop(number, None) is not None:
            self._on_closed(self, [(message, answer)])

    def _join_run(self, message: Publish, answer: LightFuture) -> bool:
        """Batch a publish with the messages that are already waiting.

        Returns False if the connection is idle or closed, or if the publish is large or has options.
        """
        topic, data = message.topic, message.data
        if (
            self._idle
            or topic.__class__ is not str
            or data.__class__ is not bytes
            or len(data) > RUN_DATA
            or message.acks != "quorum"
            or message.message_id is not None
            or message.headers is not None
            or message.timeout is not None
            or message.class_name.__class__ is not str
            or message.uses_reserve
        ):
            return False
        with self._lock:
            if self._idle or self._closed:
                return False
            number, run = _signed(next(self._numbers), message), self._run
            self._asked[number] = message, answer
            if run is None or run[2] != topic or len(run[1]) == RUN_LENGTH or (run[1][0] < 0) != (number < 0):
                run = self._run = [_RUN, [], topic, [], []]
                self._waiting.append(run)
            run[1].append(number)
            run[3].append(data)
            run[4].append(message.class_name)
            self.unsent += len(data) + MESSAGE_BYTES
        return True

    def tell(self, message: Any, at_once: bool = False) -> None:
        """Send a message without an answer. See `ask` for `at_once`."""
        self._send(encode_tell(message), at_once)

    def wait_closed(self, timeout: float | None = None) -> None:
        """Wait until the other side has ended the connection."""
        self._reader.join(timeout)

    def close(self) -> None:
        """End the connection at once."""
        hang_up(self._sock)

    # -- sending --------------------------------------------------------------------------------------------------------------

    def _send(self, item: Item, at_once: bool = False) -> bool:
        """Send a message, or queue it. Returns False if the connection has ended.

        A signal handler may raise an exception here after any call returns. The connection must keep working then.
        """
        frame, sending = b"", False
        sent: list[int] = []
        try:
            with self._lock:
                if self._closed:
                    return False
                self._run = None
                if not (self._idle and at_once) or self._green:
                    self.unsent += _memory(item)
                    self._waiting.append(item)
                    if self._idle:
                        self._idle = False
                        self._wake.put(None)
                    return True  # The thread that is sending checks for more items afterwards.
                self._idle, sending = False, True
            data = item if item.__class__ is bytes else self._pack(item)
            frame = self._seal(HEAD.pack(len(data)) + data)
            # `contextlib.suppress` would be too slow here.
            try:  # noqa: SIM105
                # One call sends and stores the result, so that no signal handler can run before `sent` has it.
                sent.extend(map(self._sock.send, (frame,), (AT_ONCE,), strict=False))
            except OSError:  # The socket has no room, or it is closed, which the reader notices.
                pass
            with self._lock:
                if sent == [len(frame)] and not self._waiting:
                    self._idle, sending = True, False
        finally:
            if sending:  # The writer thread sends the rest. No call may come before `put`, since a signal handler could raise there.
                self._rest = frame[sent[0] :] if sent else frame
                self._wake.put(None)
        return True

    def _seal(self, frames: bytes) -> bytes:
        """Return the bytes for the socket. Only the thread that is sending calls this."""
        return frames

    def _write(self) -> None:
        while True:
            self._wake.get()
            while True:
                with self._lock:
                    if self._closed:
                        return
                    batch, rest, self._rest, self._run = self._waiting[:BATCH_ITEMS], self._rest, b"", None
                    if not batch and not rest:
                        self._idle = True
                        break
                parts, size = [], 0
                for item in batch:
                    parts.append(item if item.__class__ is bytes else self._pack(item))
                    size += len(parts[-1])
                    if size > BATCH_BYTES:
                        break
                try:
                    # If there are no parts, an empty frame follows the rest.
                    send_all(self._sock, rest + self._seal(b"".join((HEAD.pack(size), *parts))), NO_SIGNAL)
                except OSError:
                    self.close()
                    return
                with self._lock:
                    del self._waiting[: len(parts)]
                    self.unsent -= sum(map(_memory, batch[: len(parts)]))

    def answer(self, number: int, value: Any, error: BaseException | None, is_short: bool = False) -> None:
        """Send the answer of a request.

        Args:
            number: 0 if nobody waits for it.
            is_short: The request came as a `_COMMAND`.
        """
        if not number:
            return
        # Bytes answer a read. One that has waited is rarely the latest request, but no other answer follows it on a quiet connection.
        at_once = number == self._latest or (self.alone and value.__class__ is bytes)
        if error is None and value.__class__ is bytes and len(value) < MESSAGE_BYTES:
            self._send([_REPLY, number, value], at_once)
            return
        if error is None and value.__class__ is Published:
            self._send([_PUBLISHED, number, value.topic, value.seq, value.index], at_once)
            return
        if error is None and value.__class__ is Delivered and value.error is None:
            self._send([_DELIVERED, number, value.count], at_once)
            return
        try:
            if is_short and value.__class__ is AppliedBatch:
                data = encode([_APPLIED, number, value.index, value.outcomes, value.replies])
            else:
                data = encode([_REPLY, number, value] if error is None else [_FAILED, number, error])
            if len(data) > self.max_item:
                raise ValueError(f"it has {len(data)} bytes, and the limit is {self.max_item}")
        except (TypeError, ValueError, OverflowError, OSError) as problem:  # An OSError comes from a `StateFile` in the answer.
            data = encode([_FAILED, number, CoterieError(f"the answer can't be sent to another process: {problem}")])
        if self.unsent > MAX_UNREAD and len(data) > MESSAGE_BYTES:
            text = f"the answer was dropped, because {MAX_UNREAD >> 20} MiB already wait for this process; send fewer requests at once"
            data = encode([_FAILED, number, Indeterminate(f"the request may have taken effect, but {text}")])
        self._send(data, at_once)

    def answer_run(self, numbers: Sequence[int], topic: str, first_seq: int, index: int) -> None:
        """Send the answers of publishes that got consecutive sequence numbers."""
        self._send([_RUN_PUBLISHED, numbers, topic, first_seq, index], at_once=numbers[-1] == self._latest)

    # -- receiving ------------------------------------------------------------------------------------------------------------

    def _open_stream(self) -> IO[bytes]:
        return _reader(self._sock, READ_BYTES)

    def _read(self) -> None:
        try:
            with self._open_stream() as stream:
                while len(head := stream.read(HEAD.size)) == HEAD.size:
                    (length,) = HEAD.unpack(head)
                    if length > self.max_frame:
                        raise ValueError(f"a frame has {length} bytes, more than {self.max_frame}")
                    self._read_frame(stream, length)
        except OSError:
            pass
        except Exception as error:  # noqa: BLE001
            # Garbage from the other process must not end this process.
            self._refuse_garbage(error)
        finally:
            self.close()
            with self._lock:
                self._closed = True
                self._waiting.clear()
            self._wake.put(None)
            self._writer.join()
            self._sock.close()
            # The unpacker's buffer would otherwise wait for a full garbage collection, which is rare on a quiet node.
            self._unpacker = None
            self._report_unanswered()

    def _read_frame(self, stream: IO[bytes], length: int) -> None:
        unpacker = self._unpacker or decoder(self.local)
        # The unpacker is dropped after a large frame, because it would keep that memory.
        self._unpacker = unpacker if length <= BATCH_BYTES else None
        unpacker.feed(stream.read(length))
        items = tuple(unpacker)
        self.alone = len(items) == 1
        for item in items:
            self._received(*item)

    def _refuse_garbage(self, error: Exception) -> None:
        self._on_garbage()
        LOG.warning("closed the connection to %s: %s", "a process of this service" if self.local else "another machine", describe(error))

    def _report_unanswered(self) -> None:
        """Pass the unanswered requests to `closed`, also those that come meanwhile."""
        while not self._reported:
            # A request may be missing, because another thread may give it up meanwhile.
            unanswered = [self._asked.pop(number, None) for number in tuple(self._asked)]
            self._on_closed(self, [request for request in unanswered if request is not None])
            with self._lock:
                self._reported = not self._asked

    def _received(self, kind: int, number: Any, *content: Any) -> None:
        if kind == _COMMAND:
            self._requested(number, _command(*content), is_short=True)
        elif kind == _READ:
            self._requested(number, StateRead(*content))
        elif kind == _CACHE:
            self._requested(number, (CacheChange if content[0] else CacheRead)(content[1]))
        elif kind == _RUN_PUBLISHED:
            self._run_published(number, *content)
        elif kind == _RUN:
            self._run_requested(number, *content)
        elif kind == _PUBLISH:
            self._requested(number, Publish(*content, accepted=number < 0))
        elif kind == _DELIVER:
            self._requested(number, CallHandler(content[0], Deliver(*content[1:])))
        elif kind == _ASK:
            self._requested(number, *content)
        elif kind not in (_REPLY, _APPLIED, _FAILED, _PUBLISHED, _DELIVERED):
            raise ValueError(f"a message of the unknown kind {kind!r}")
        elif (asked := self._asked.pop(number, None)) is not None:
            _resolve(asked[0], asked[1], kind, *content)

    def _run_published(self, numbers: Sequence[int], topic: str, first_seq: int, index: int) -> None:
        for seq, number in enumerate(numbers, first_seq):
            asked = self._asked.pop(number, None)
            if asked is not None:
                asked[1].set(Published(topic, seq, index))

    def _run_requested(self, numbers: Sequence[int], topic: str, data: Sequence[bytes], names: Sequence[str]) -> None:
        if len(numbers) != len(data) or len(names) != len(data):
            raise ValueError(f"{len(names)} classes and {len(numbers)} numbers for {len(data)} publishes")
        self._latest = numbers[-1]
        run = PublishRun(topic, numbers, data, names, accepted=numbers[0] < 0)
        if self._respond(run, _RunReply(self, numbers)) is not LATER:
            for number, publish in run.each():
                self._requested(number, publish)

    def _requested(self, number: int, message: Any, is_short: bool = False) -> None:
        self._latest = number
        reply = _Reply(self, number, is_short)
        try:
            if isinstance(message, Unreadable):
                raise message
            answer = self._respond(message, reply)
        except CoterieError as error:
            reply.fail(error)
        else:
            if answer is not LATER:
                reply.set(answer)


def encode_tell(message: Any) -> bytes:
    """Return the item for a message without an answer."""
    return encode([_ASK, 0, message])


def is_item_of_client(item: Any) -> bool:
    """Return whether an item is a request or an answer, as a client sends them."""
    if item.__class__ is not tuple or len(item) < 3 or item[0].__class__ is not int:
        return False
    kind, number, content = item[:3]
    if kind == _RUN:
        if len(item) != 5 or item[4].__class__ is not tuple:
            return False
        data = item[3]
        if number.__class__ is not tuple or data.__class__ is not tuple or not 0 < len(data) <= RUN_LENGTH:
            return False
        return content.__class__ is str and {*map(type, number)} == {int} and {*map(type, data)} == {bytes}
    if number.__class__ is not int:
        return False
    if kind == _PUBLISH:
        return len(item) == 10
    return len(item) == 3 and (kind in (_ASK, _REPLY, _DELIVERED) or (kind == _FAILED and isinstance(content, Exception)))


def _prepare(sock: socket.socket) -> None:
    limit_sends(sock)
    with contextlib.suppress(OSError):
        if sock.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) < 2 * DIRECT_BYTES:  # On macOS, the default send buffer has only 8 KiB.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * DIRECT_BYTES)


def _reader(sock: socket.socket, size: int) -> IO[bytes]:
    """Return a buffered file that reads the socket. Close it before the socket."""
    if green.patcher() or sock.gettimeout() is not None:  # With green threads or a timeout, only the socket object can wait for data.
        return cast("IO[bytes]", sock.makefile("rb", size))
    return open(sock.fileno(), "rb", size, closefd=False)


def _memory(item: Item) -> int:
    if isinstance(item, bytes):
        return len(item) + MESSAGE_BYTES
    return sum(map(len, item[3])) + len(item[3]) * MESSAGE_BYTES if item[0] == _RUN else MESSAGE_BYTES


def _signed(number: int, message: object) -> int:
    """Return the number of a request, which is negative for an `accepted` publish.

    A node of 0.11.0 takes no further field in the short forms of a publish, but it returns any number as it is.
    """
    return -number if type(message) is Publish and message.accepted else number


def _request(number: int, message: Any, is_local: bool) -> list[Any]:
    if is_local and message.__class__ is StateRead:
        return [_READ, number, message.op, message.data, message.timeout, message.consistency]
    if is_local and message.__class__ in STATE_COMMANDS:
        c: StateCommand = message
        fields = c.op, c.data, c.session, c.number, c.timeout, c.moves, c.continues, c.frees, c.awaits
        return [_COMMAND, number, c.__class__.__name__, c.again, c.after, *fields]
    if message.__class__ is Publish and not message.uses_reserve:
        m = message
        return [_PUBLISH, number, m.topic, m.data, m.acks, m.message_id, m.headers, m.timeout, m.class_name, m.told]
    if message.__class__ is CallHandler and message.message.__class__ is Deliver and not (message.message.later or message.message.token):
        d: Deliver = message.message
        return [_DELIVER, number, message.number, d.topic, d.first_seq, d.records, d.index, d.time, d.attempt, d.node, d.trace, d.letters]
    return [_ASK, number, message]


def _command(name: str, again: bool, after: int, *fields: Any) -> StateCommand | Unreadable:
    """Return the command of a `_COMMAND`. A later version may send another class."""
    kind = _COMMANDS.get(name)
    return build(name, {}) if kind is None else kind(*fields, again=again, after=after)


def _resolve(request: object, answer: LightFuture, kind: int, *content: Any) -> None:
    """Resolve the future of a request with the answer of the other side."""
    if kind == _APPLIED:
        answer.set(AppliedBatch(*content))
    elif kind == _PUBLISHED:
        answer.set(Published(*content))
    elif kind == _DELIVERED:
        answer.set(Delivered(*content))
    elif kind == _FAILED and isinstance(request, StateBatch) and type(content[0]).__name__ == Unreadable.__name__:
        answer.fail(unknown_batch(request))  # The error is replaced, because the node's own text names a class that means nothing to users.
    elif kind == _FAILED and isinstance(content[0], pykka.ActorDeadError):
        answer.fail(_of_dead_actor(request, content[0]))
    elif kind == _FAILED or isinstance(content[0], Unreadable):
        answer.fail(*content)
    else:
        answer.set(*content)


def _of_dead_actor(request: object, error: pykka.ActorDeadError) -> Exception:
    """Return the error for a request that has reached a stopped actor of the node.

    An application takes `ActorDeadError` for the end of its own cluster object, but that object continues with the next node.
    """
    inner = request.message if isinstance(request, Traced) else request
    if isinstance(inner, Apply) and inner.again:
        return Indeterminate(f"{shown_name(inner)}: the node is stopping; an earlier attempt may have taken effect")
    # `GetFailure` keeps the original error, because it asks whether the node is alive.
    if isinstance(inner, Request) and not isinstance(inner, GetFailure):
        return NoQuorum(f"{shown_name(inner)} was not carried out, because the node is stopping; try again", reason="stopping")
    return error


class _Reply(LightFuture):
    """Sends the answer of a request when it is resolved."""

    __slots__ = ("_connection", "_is_short", "_number")

    def __init__(self, connection: Connection, number: int, is_short: bool = False) -> None:
        super().__init__()
        self._connection, self._number = connection, number
        self._is_short = is_short

    def set(self, value: Any = None) -> None:
        super().set(value)
        self._connection.answer(self._number, value, None, self._is_short)

    def fail(self, error: BaseException) -> None:
        super().fail(error)
        self._connection.answer(self._number, None, error)


class _RunReply(RunReply):
    """Sends the answers of a run."""

    __slots__ = ("_connection", "_numbers")

    def __init__(self, connection: Connection, numbers: Sequence[int]) -> None:
        super().__init__()
        self._connection, self._numbers = connection, numbers

    def of(self, number: int) -> LightFuture:
        return _Reply(self._connection, number)

    def published(self, numbers: Sequence[int], topic: str, first_seq: int, index: int) -> None:
        self._connection.answer_run(numbers, topic, first_seq, index)

    def fail(self, error: BaseException) -> None:
        super().fail(error)
        for number in self._numbers:
            self._connection.answer(number, None, error)


class DirectConnection:
    """Carries one request at a time, whose answer the waiting thread reads itself.

    No other thread of this process takes part.
    That matters if the application has CPU-bound threads, because each thread switch then waits several milliseconds for the GIL.

    Args:
        closed: Called with this connection and the unanswered request if the connection ends during a request.
    """

    backlog = 0  # Nothing queues here, because requests wait in the threads that send them.

    def __init__(self, sock: socket.socket, closed: Callable[[DirectConnection, Unanswered], object]) -> None:
        self._sock, self._on_closed = sock, closed
        _connections.add(self)
        _prepare(sock)
        self._stream: Any = _reader(sock, DIRECT_BYTES)  # A read of this stream returns None after the timeout.
        self._unpacker, self._pack = decoder(), encoder().pack
        self._lock = threading.Lock()  # The lock is held during a request, and forever once the connection has ended.
        self._number = 0
        self._timeout = self._until = 0.0
        self._asked: Unanswered = ()
        self.closed = False

    def unanswered(self) -> Unanswered:
        """Return the request that is under way."""
        return self._asked

    def close(self) -> None:
        """End the connection at once."""
        self.closed = True
        hang_up(self._sock)
        if self._lock.acquire(blocking=False):  # If a request holds the lock, its thread calls this method again.
            self._stream.close()
            self._sock.close()

    def expire(self) -> None:
        """Close the connection if its request is overdue.

        Call this regularly, because each signal to this process restarts the socket's timeout.
        """
        if self._asked and time.monotonic() > self._until + 1:
            self.close()

    def ask(self, message: Any, answer: LightFuture, timeout: float) -> bool:
        """Send a request, and wait for `answer` for up to `timeout` seconds.

        Returns False without sending if another thread uses this connection, or if the request is too large or invalid.
        """
        if not self._lock.acquire(blocking=False):
            return False
        intact = False  # The flag stays false if a signal handler raises an error, since a part of the answer may be lost then.
        try:
            self._number = _signed(abs(self._number) + 1, message)
            try:
                if message.__class__ in (CacheRead, CacheChange) and len(message.data) < DIRECT_BYTES:
                    data = self._pack([_CACHE, self._number, message.__class__ is CacheChange, message.data])
                else:
                    data = encode(_request(self._number, message, is_local=True))
            except TypeError, ValueError, OverflowError:
                data = b""
            if not 0 < len(data) <= DIRECT_BYTES:
                intact = True
                return False
            self._until = time.monotonic() + timeout
            self._asked = ((message, answer),)
            if not self._send(HEAD.pack(len(data)) + data, timeout):
                return False
            try:
                item = self._receive()
            except ConnectionError, ValueError:
                if time.monotonic() < self._until:
                    self._on_closed(self, self._asked)
                return True
            intact = True
        finally:
            self._asked = ()
            if not intact:
                # The connection closes before another thread can ask, since the rest of its stream can't be trusted.
                self.close()
            self._lock.release()
            if self.closed:
                self.close()
        if item is not None:
            _resolve(message, answer, item[0], *item[2:])
        return True

    def _send(self, frame: bytes, timeout: float) -> bool:
        """Send a frame. Returns False if the node has ended or is not reading.

        The node ignores an incomplete frame.
        """
        if timeout != self._timeout:
            self._timeout = timeout
            seconds = max(timeout, 0.001)  # A timeout of 0 would wait forever.
            # With `settimeout`, each read would wait for the GIL twice.
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", int(seconds), int(seconds % 1 * 1e6)))
        try:
            return self._sock.send(frame, AT_ONCE) == len(frame)
        except BlockingIOError, ConnectionError:
            return False

    def _receive(self) -> Any:
        """Return the answer to the latest request, or None after the timeout.

        Skips late answers to earlier requests.
        """
        while (head := self._stream.read(HEAD.size)) is not None:
            (length,) = HEAD.unpack(head) if len(head) == HEAD.size else (MAX_BYTES + 1,)
            data = self._stream.read(length) if length <= MAX_BYTES else None
            if data is None or len(data) < length:
                raise ConnectionResetError
            self._unpacker.feed(data)
            for item in tuple(self._unpacker):
                if item[1] == self._number:
                    return item
        return None


_connections: Final[weakref.WeakSet[Connection | DirectConnection]] = weakref.WeakSet()


def drain(timeout: float) -> None:
    """Wait until this process's connections have sent everything, as before an exit."""
    until = time.monotonic() + timeout
    while time.monotonic() < until and any(connection.backlog for connection in tuple(_connections)):
        time.sleep(DRAIN_INTERVAL)


def _after_fork() -> None:
    for connection in tuple(_connections):
        _connections.discard(connection)
        number = connection._sock.detach()  # `sock.close` would wait for the reader's file, which no thread closes in the child.
        if number >= 0:
            os.close(number)  # The child's copy of the socket would hide the parent's exit from the node.


forks.reset_after_fork(_after_fork)

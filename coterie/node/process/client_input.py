"""Reads what a client on another machine sends, within limits on memory and time.

A local process is trusted, but a client is not. It can build only the classes of its requests, and garbage ends only its own connection.
`client_guard` decides what it may then ask.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Collection, Iterator, Sized
from typing import IO, Any, Final, NamedTuple, TypeVar

import msgpack

from coterie.actors.errors import CoterieError, StorageError, describe
from coterie.actors.runtime import LightFuture, clock
from coterie.actors.tracing import from_text
from coterie.node.ipc import codec
from coterie.node.ipc.connection import HEAD, MAX_ITEM, Connection, Unanswered, is_item_of_client
from coterie.node.ipc.remote_connection import MAX_CLIENT_FRAME, READ_BYTES, SILENCE, RemoteConnection
from coterie.proto.record_batch import MAX_RECORDS
from coterie.transport.budget import Meter
from coterie.transport.quota import Quota
from coterie.transport.tls_stream import TlsSession

S = TypeVar("S", bound=Sized)

MAX_HELLO: Final = 4096  # A frame has at most this many bytes until the node has welcomed the client.
FRAME_TIME: Final = 60.0  # A frame must arrive within this many seconds, so that a slow client can't keep memory from the others.
ROOM_PAUSE: Final = 0.02  # Two attempts to get memory for a large frame are this many seconds apart.
MAX_PARTS: Final = 1 << 18  # One message has at most this many values.
CONTAINER_PARTS: Final = 8  # A list, a map or an object counts as this many values, besides those that it contains.
MAX_DEPTH: Final = 4  # Objects may nest this deep. Each level takes 40 KiB of the thread's stack.


class Forbidden(NamedTuple):
    """Replaces an object of a class that no client may send."""

    name: str


class Decoder:
    """Decodes the messages of one client. Raises ValueError or TypeError for garbage.

    Args:
        classes: The classes that it may build.
    """

    def __init__(self, classes: Collection[type]) -> None:
        self._classes = classes
        self._parts = self._depth = 0

    def items(self, frame: bytes) -> Iterator[tuple[Any, bool]]:
        """Yield each item of a frame, and whether it is the only one.

        One at a time, since a decoded item can take many times its size.
        """
        for data in _values(frame):
            self._parts = self._depth = 0
            item = self._unpack(data)
            if not is_item_of_client(item):
                raise ValueError("a message has a form that no client sends")
            yield item, len(data) == len(frame)

    def _unpack(self, data: bytes | memoryview) -> Any:
        return msgpack.unpackb(
            data,
            ext_hook=self._extension,
            list_hook=self._count,
            object_hook=self._count,
            max_array_len=2 * MAX_RECORDS,  # This limit is above the publisher's, so that the publisher can explain its own.
            max_map_len=MAX_RECORDS,
            use_list=False,
            strict_map_key=False,
            unicode_errors="surrogatepass",
        )

    def _count(self, container: S) -> S:
        self._parts += len(container) + CONTAINER_PARTS
        if self._parts > MAX_PARTS:
            raise ValueError(f"a message has more than {MAX_PARTS} parts")
        return container

    def _extension(self, code: int, data: bytes) -> Any:
        self._count(())
        if code == codec.CONTEXT:
            return from_text(data.decode())
        if code not in (codec.OBJECT, codec.ERROR) or self._depth == MAX_DEPTH:
            raise ValueError("a message names a file, or its objects are unknown or nested too deeply")
        self._depth += 1
        (value,) = _values(data)
        content = self._unpack(value)
        self._depth -= 1
        if code == codec.ERROR:
            return _error(*content)
        name, fields = content
        known = codec.class_of(name)
        return codec.build(name, fields) if known is None or known in self._classes else Forbidden(name)


def _values(data: bytes) -> Iterator[memoryview]:
    """Yield the bytes of each value.

    Skipping builds nothing. It shows that each list has the items that it announces, before the decoder reserves memory for them.
    """
    view, start, size = memoryview(data), 0, len(data)
    unpacker = msgpack.Unpacker(read_size=min(size, READ_BYTES) or 1, max_buffer_size=size or 1)
    for offset in range(0, size, READ_BYTES):  # The data is fed in pieces, so that other threads get the interpreter.
        unpacker.feed(view[offset : offset + READ_BYTES])
        try:
            while start < size:
                unpacker.skip()
                yield view[start : (start := unpacker.tell())]
        except msgpack.OutOfData:
            pass
    if start < size:
        raise ValueError("a message is cut off")


def _error(names: tuple[str, ...], text: str, _: object, trace: str) -> Exception:
    """Return a handler's error, in a form that the node can't take for its own."""
    if not all(part.__class__ is str for part in (*names, text, trace)) or sum(map(len, names)) > MAX_HELLO:
        raise ValueError("an error has invalid fields")
    error = codec.build_error(names, text, {}, trace[-codec.MAX_TRACEBACK :])
    return error if isinstance(error, Exception) and not isinstance(error, StorageError) else CoterieError(describe(error))


class ClientConnection(RemoteConnection):
    """The node's end of the connection to a client.

    Args:
        room: The memory for the large frames of all clients.
        meter: Returns the meter of the calling thread.
        complain: Counts and logs garbage, given the reason.
    """

    max_frame = MAX_HELLO

    def __init__(
        self,
        sock: socket.socket,
        session: TlsSession | None,
        name: str,
        respond: Callable[[Any, LightFuture], Any],
        closed: Callable[[Connection, Unanswered], object],
        decoder: Decoder,
        room: Quota,
        meter: Callable[[], Meter],
        complain: Callable[[str], object],
    ) -> None:
        super().__init__(sock, session, name, respond, closed, silence=SILENCE)
        self._decoder, self._room, self._new_meter, self._complain = decoder, room, meter, complain
        self._meter: Meter | None = None

    @property
    def max_item(self) -> int:
        return MAX_ITEM

    def trust(self) -> None:
        """Accept frames of the full size, because the node has welcomed the client."""
        self.max_frame = MAX_CLIENT_FRAME

    def _refuse_garbage(self, error: Exception) -> None:
        self._complain(describe(error)[:200])

    def _read_frame(self, stream: IO[bytes], length: int) -> None:
        meter = self._meter = self._meter or self._new_meter()
        if length > READ_BYTES:
            self._take_room(length)
        try:
            if length and (frame := _read_within(stream, length)):
                for item, alone in self._decoder.items(frame):
                    self.alone = alone
                    self._received(*item)
                    if not alone:
                        meter.read(0)
        finally:
            if length > READ_BYTES:
                self._room.release(length)
            meter.read(length)

    def _take_room(self, length: int) -> None:
        until = clock.now() + SILENCE
        while not self._room.take(length):
            if clock.now() > until:
                raise ValueError(f"no memory for a frame of {length} bytes, because the large frames of other clients are {self._room}")
            time.sleep(ROOM_PAUSE)


def has_first_frame(data: bytes) -> bool:
    """Return whether a connection's first frame is complete.

    Raises ValueError if it can't be a `ClientHello`.
    """
    if len(data) < HEAD.size:
        return False
    (length,) = HEAD.unpack_from(data)
    if not 0 < length <= MAX_HELLO:
        raise ValueError(f"the first frame has {length} bytes, and a hello has 1 to {MAX_HELLO}")
    return bool(len(data) >= HEAD.size + length)


def _read_within(stream: IO[bytes], length: int) -> bytes:
    """Read a frame within `FRAME_TIME`. Returns b"" if the connection ends first."""
    parts, until = [], clock.now() + FRAME_TIME
    while length:
        parts.append(stream.read1(min(length, READ_BYTES)))  # type: ignore[attr-defined]
        if not parts[-1]:
            return b""
        if clock.now() > until:
            raise ValueError(f"a frame took more than {FRAME_TIME:g} s")
        length -= len(parts[-1])
    return b"".join(parts)

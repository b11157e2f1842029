"""The streaming HTTP answers: GET /events, /records and /backup."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final

import attrs
from starlette.concurrency import iterate_in_threadpool
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from coterie.actors.buffer.reader import StoredRecord
from coterie.actors.errors import Overloaded, Unreachable
from coterie.actors.management.access import role_of, shown_event
from coterie.actors.management.messages import TakeBackup, TakenBackup
from coterie.actors.management.requests import parse_follow, parse_tail
from coterie.actors.management.service import ClusterService, result_of, threadsafe_setter
from coterie.actors.management.subscriptions import Tail
from coterie.actors.messages import Event, Subscribe
from coterie.proto.backup import frames
from coterie.proto.untrusted import dump_json, encode_base64
from coterie.transport.tokens import Role

MAX_LISTENERS: Final = 64
CAPACITY: Final = 256  # This many events may wait for one listener.
HEARTBEAT: Final = 10.0
TAIL_HEARTBEAT: Final = 1.0  # At each heartbeat, `coterie subscribe` checks whether its output is still open. The unit is seconds.

Lines = Callable[[Any], Awaitable[list[bytes]]]  # This function converts an event to the lines of the response.


class _Stream(StreamingResponse):
    """A streaming answer that calls `on_end` when it has ended.

    This happens even if the client disconnects before the first piece.
    """

    def __init__(self, pieces: AsyncIterator[bytes], media_type: str, on_end: Callable[[], None]) -> None:
        super().__init__(pieces, media_type=media_type, headers={"cache-control": "no-store"})
        self._on_end = on_end

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["method"] == "HEAD":  # The answer to HEAD has no content, and must end.
            self.body_iterator = iterate_in_threadpool(())
        try:
            await super().__call__(scope, receive, send)
        finally:
            self._on_end()


def event_document(event: Event) -> dict[str, Any]:
    """Convert an event to a JSON object.

    `event` is the name of the event. Its fields are in camel case. Omits `current` if it is false.
    """
    fields = attrs.asdict(event, filter=lambda field, value: field.name != "current" or value)
    return {"event": type(event).__name__, **{_camel_case(name): value for name, value in fields.items()}}


def _camel_case(name: str) -> str:
    first, *others = name.split("_")
    return first + "".join(map(str.capitalize, others))


class EventFeed:
    """Sends the events of the cluster to HTTP clients, as lines of JSON.

    Each listener has its own queue, so a slow listener delays no other. When its queue is full, it loses events and receives an
    `EventsMissed` in their place. A heartbeat at the start, and after each `heartbeat` seconds without an event, shows that the connection
    still works.
    """

    def __init__(self, service: ClusterService, heartbeat: float = HEARTBEAT) -> None:
        self._service, self._heartbeat = service, heartbeat
        self._streams: set[Any] = set()
        self._opening = 0
        self._closed = threading.Event()

    async def answer(self, request: Request) -> Response:
        """Add a listener and return its stream, or the latest events if `follow=false`.

        Raises:
            Overloaded: There are `MAX_LISTENERS` already.
            Unreachable: The node is stopping.
        """
        if not parse_follow(request.query_params):
            return await self._latest(role_of(request))
        message, role = Subscribe(capacity=CAPACITY), role_of(request)
        stream = await self.open_stream(message, lambda stream: stream)

        async def lines(event: Event) -> list[bytes]:
            return [_line(event_document(shown_event(event, role)))]

        return self.response(stream, lines)

    async def open_stream(self, message: Any, stream_of: Callable[[Any], Any]) -> Any:
        """Send a message that opens a stream, and add the stream."""
        if self._closed.is_set():
            raise Unreachable("this node is stopping; listen to another node")
        if len(self._streams) + self._opening >= MAX_LISTENERS:
            raise Overloaded(
                f"this node already has {MAX_LISTENERS} event listeners, which is the limit; listen to another node, or close a listener"
            )
        self._opening += 1
        future = self._service.request(message)
        try:
            stream = stream_of(await result_of(future, self._service.patience(message)))
        except BaseException:
            # If the stream opens after the timeout, close it.
            future.on_done(lambda: future.error is None and stream_of(future.get()).close())
            raise
        finally:
            self._opening -= 1
        self._streams.add(stream)
        if self._closed.is_set():
            stream.end()
        return stream

    def response(self, stream: Any, lines: Lines) -> StreamingResponse:
        """Return the answer that sends the events of an open stream."""

        def on_end() -> None:
            self._streams.discard(stream)
            stream.close()

        return _Stream(self._lines(stream, lines), "application/x-ndjson", on_end)

    async def _latest(self, role: Role) -> Response:
        with await self._service.answer(Subscribe(replay=False, past=True)) as stream:
            lines = [_line(event_document(shown_event(event, role))) for event in iter(lambda: stream.get(timeout=0), None)]
        return Response(b"".join(lines), media_type="application/x-ndjson", headers={"cache-control": "no-store"})

    def close(self) -> None:
        """End all streams. Any thread may call this."""
        self._closed.set()
        for stream in list(self._streams):
            stream.end()

    async def _lines(self, stream: Any, lines: Lines) -> AsyncIterator[bytes]:
        changed = asyncio.Event()
        stream.on_change(threadsafe_setter(changed))
        yield self._heartbeat_line(stream)
        while True:
            changed.clear()
            closed = stream.closed
            while (event := stream.get(timeout=0)) is not None:
                for line in await lines(event):
                    yield line
            if closed:
                return
            try:
                async with asyncio.timeout(self._heartbeat):
                    await changed.wait()
            except TimeoutError:
                yield self._heartbeat_line(stream)

    def _heartbeat_line(self, stream: Any) -> bytes:
        return _line({"event": "heartbeat", "time": time.time(), "node": self._service.node_id, "missed": stream.missed})


class RecordFeed:
    """Sends stored and new records of some topics to HTTP clients, as lines of JSON.

    A heartbeat at the start, and after each second without a record, shows that the connection still works.

    Args:
        open_tail: See `Subscriptions.tail`.
    """

    def __init__(self, node_id: str, open_tail: Callable[[str, int | None], Tail]) -> None:
        self._node_id, self._open_tail, self._open = node_id, open_tail, 0

    async def answer(self, request: Request) -> Response:
        """Return the stream of records.

        Raises:
            InvalidRequest: The query is invalid.
            Overloaded: There are `MAX_LISTENERS` already.
            Unreachable, NotLeader: The node is starting or stopping.
        """
        pattern, first = parse_tail(request.query_params)
        if self._open >= MAX_LISTENERS:
            raise Overloaded(f"this node already sends records to {MAX_LISTENERS} clients, which is the limit; ask another node")
        tail = self._open_tail(pattern, first)
        self._open += 1

        def on_end() -> None:
            self._open -= 1
            tail.close()

        return _Stream(self._lines(tail), "application/x-ndjson", on_end)

    async def _lines(self, tail: Tail) -> AsyncIterator[bytes]:
        changed = asyncio.Event()
        tail.on_change(threadsafe_setter(changed))
        yield self._heartbeat_line()
        while not tail.closed:
            changed.clear()
            while records := await asyncio.to_thread(tail.take):  # `take` runs in a thread, because it reads from the disk.
                yield b"".join(_line(_record_document(record)) for record in records)
            try:
                async with asyncio.timeout(TAIL_HEARTBEAT):
                    await changed.wait()
            except TimeoutError:
                yield self._heartbeat_line()

    def _heartbeat_line(self) -> bytes:
        return _line({"event": "heartbeat", "time": time.time(), "node": self._node_id})


def _record_document(record: StoredRecord) -> dict[str, Any]:
    document = record._asdict() | {"data": encode_base64(record.data)}
    return document if record.headers else {name: value for name, value in document.items() if name != "headers"}


def _line(document: dict[str, Any]) -> bytes:
    return dump_json(document) + b"\n"


class Backups:
    """Sends backups of the running node, one at a time.

    Each backup temporarily needs as much disk space as the node's data.
    """

    def __init__(self, service: ClusterService) -> None:
        self._service = service
        self._running = False

    async def answer(self, message: TakeBackup) -> StreamingResponse:
        """Take a backup and return it as a stream.

        Raises Overloaded if another backup is still running, and the errors of `TakeBackup`.
        """
        if self._running:
            raise Overloaded("another backup of this node is still running; retry when it has finished, or back up another node")
        self._running = True
        future = self._service.request(message)
        try:
            taken: TakenBackup = await result_of(future, message.timeout)
        except BaseException:
            self._end(complete=False)
            # If the backup is ready after the timeout, close it.
            future.on_done(lambda: future.error is None and future.get().content.close())
            raise
        complete = False

        async def pieces() -> AsyncIterator[bytes]:
            nonlocal complete
            source = frames(taken.header, taken.content)
            while (piece := await asyncio.to_thread(next, source, None)) is not None:
                yield piece
            complete = True

        def on_end() -> None:
            taken.content.close()
            self._end(complete, stale=bool(taken.header.stale))

        return _Stream(pieces(), "application/octet-stream", on_end)

    def _end(self, complete: bool, stale: bool = False) -> None:
        self._running = False
        if not (complete and stale):  # A complete but stale backup is no failure, but it must not silence the alert about old backups.
            self._service.on_backup(complete)

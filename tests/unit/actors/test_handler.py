"""Handler actors: calls, results and errors of the application's methods."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pykka
import pytest

from coterie.actors.errors import CoterieError, HandlerFailed, InvalidRequest
from coterie.actors.handler import HandlerActor, ObjectHandler, Record
from coterie.actors.handler_messages import ApplyCommands, BeginCommands, Deliver, Delivered, HandleRead, HandleWrite
from coterie.actors.runtime import Ref
from coterie.actors.state_file import StateFile

WAIT = 10.0
Start = Callable[..., Ref]


@pytest.fixture
def start() -> Iterator[Start]:
    refs: list[Ref] = []

    def start(kind: type[HandlerActor], *arguments: Any) -> Ref:
        refs.append(kind.start(*arguments))
        return refs[-1]

    yield start
    for ref in refs:
        ref.stop()


def batch(*records: bytes, attempt: int = 1, first: int = 1) -> Deliver:
    made = [[data, None, {"k": "v"}] if seq == 1 else data for seq, data in enumerate(records, first)]
    return Deliver("t", first, made, 7, 123.0, attempt)


def deliver(ref: Ref, message: Deliver) -> Delivered:
    delivered: Delivered = ref.ask(message, timeout=WAIT)
    return delivered


class Plain(HandlerActor):
    def __init__(self) -> None:
        super().__init__()
        self.received: list[Any] = []

    def handle_sync(self, topic: str, data: bytes) -> None:
        if data == b"bad":
            raise ValueError("no good")
        self.received.append((topic, data))

    def handle_write(self, op: str, request: bytes) -> bytes:
        return op.encode() + b":" + request

    def on_message(self, message: Any) -> Any:
        return self.received if message == "received" else super().on_message(message)


class WithRecord(HandlerActor):
    def __init__(self) -> None:
        super().__init__()
        self.received: list[Record] = []

    def handle_sync(self, topic: str, data: bytes, record: Record | None = None) -> None:
        assert record is not None
        self.received.append(record)

    def on_message(self, message: Any) -> Any:
        return self.received


def test_records_are_delivered_one_by_one_in_order(start: Start) -> None:
    ref = start(Plain)
    outcome = deliver(ref, batch(b"a", b"", b"c"))
    assert (outcome.count, outcome.error) == (3, None)
    assert ref.ask("received") == [("t", b"a"), ("t", b""), ("t", b"c")]


class Slow(HandlerActor):
    def handle_sync(self, topic: str, data: bytes) -> None:
        time.sleep(0.02)  # simulates work


def test_slow_handler_returns_early_from_a_large_batch_with_its_progress(start: Start) -> None:
    assert 1 <= deliver(start(Slow), batch(*[b"x"] * 100)).count <= 4


def test_handler_that_raises_reports_how_many_records_it_handled(start: Start) -> None:
    ref = start(Plain)
    outcome = deliver(ref, batch(b"a", b"bad", b"c"))
    assert (outcome.count, type(outcome.error)) == (1, ValueError)
    assert ref.ask("received") == [("t", b"a")]
    assert ref.is_alive()


def test_record_argument_has_position_time_attempt_and_headers(start: Start) -> None:
    ref = start(WithRecord)
    deliver(ref, batch(b"a", b"b", attempt=3))
    assert ref.ask("received") == [Record("t", 1, 7, 123.0, 3, {"k": "v"}), Record("t", 2, 7, 123.0, 1, None)]


def test_handler_without_handle_sync_accepts_every_record(start: Start) -> None:
    assert deliver(start(HandlerActor), batch(b"a", b"b")).count == 2


def test_write_returns_the_handler_bytes(start: Start) -> None:
    assert start(Plain).ask(HandleWrite("op", b"x"), timeout=WAIT) == b"op:x"


def test_missing_method_raises_handler_failed(start: Start) -> None:
    ref = start(Plain)
    with pytest.raises(HandlerFailed, match=r"Plain does not override handle_read \(op 'get'\)"):
        ref.ask(HandleRead("get", b""), timeout=WAIT)
    with pytest.raises(HandlerFailed, match="HandlerActor does not override handle_write"):
        start(HandlerActor).ask(HandleWrite("set", b""), timeout=WAIT)


class Odd(HandlerActor):
    def __init__(self, answer: Any) -> None:
        super().__init__()
        self.answer = answer

    def handle_read(self, op: str, request: bytes) -> bytes:
        if isinstance(self.answer, BaseException):
            raise self.answer
        return self.answer  # type: ignore[no-any-return]


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ("text", r"handle_read\('get'\) returned str; it must return bytes"),
        (None, "returned NoneType"),
        (KeyError("k"), r"handle_read\('get'\) raised KeyError: 'k'"),
        (HandlerFailed("own message"), "^own message$"),
        (SystemExit(3), r"handle_read\('get'\) raised SystemExit: 3"),
        (asyncio.CancelledError(), r"handle_read\('get'\) raised CancelledError"),
    ],
)
def test_wrong_return_types_and_exceptions_raise_handler_failed(start: Start, answer: Any, expected: str) -> None:
    ref = start(Odd, answer)
    with pytest.raises(HandlerFailed, match=expected):
        ref.ask(HandleRead("get", b""), timeout=WAIT)
    assert ref.is_alive()


@pytest.mark.parametrize("answer", [bytearray(b"x"), memoryview(b"x"), b"x"])
def test_bytes_like_result_is_converted_to_bytes(start: Start, answer: Any) -> None:
    got = start(Odd, answer).ask(HandleRead("get", b""), timeout=WAIT)
    assert (type(got), got) == (bytes, b"x")


def test_plain_object_with_some_of_the_methods_is_a_handler(start: Start) -> None:
    class Service:
        received: list[bytes] = []  # noqa: RUF012 - a class attribute is intended here

        def handle_sync(self, topic: str, data: bytes, record: Any) -> None:
            self.received.append(data + str(record.seq).encode())

    ref = start(ObjectHandler, Service())
    assert deliver(ref, batch(b"a", b"b")).count == 2
    assert Service.received == [b"a1", b"b2"]
    with pytest.raises(HandlerFailed, match="does not override handle_write"):
        ref.ask(HandleWrite("op", b""), timeout=WAIT)


def test_handler_is_a_pykka_actor_with_its_own_messages(start: Start) -> None:
    ref = start(Plain)
    assert isinstance(ref, pykka.ActorRef)
    assert ref.proxy().received.get(timeout=WAIT) == []
    assert ref.ask("unknown", timeout=WAIT) is None


class Careless(Plain):
    """Has private methods with names that the library might use itself."""

    def _unexpected(self, *_: Any) -> None:
        raise AssertionError("the library called a private method of the application")

    _deliver = _call = _apply = _begin = _restore = _snapshot = _unexpected


def test_private_methods_of_a_subclass_do_not_conflict_with_the_library(start: Start) -> None:
    ref = start(Careless)
    assert deliver(ref, batch(b"a")).error is None
    assert ref.ask(HandleWrite("op", b"x"), timeout=WAIT) == b"op:x"
    assert ref.ask(BeginCommands("n1"), timeout=WAIT) == 0


class Exits(HandlerActor):
    """Exits or raises a BaseException in every method."""

    def handle_sync(self, topic: str, data: bytes) -> None:
        if data == b"bad":
            sys.exit(3)

    def handle_apply(self, index: int, op: str, data: bytes) -> bytes | None:
        raise asyncio.CancelledError

    def applied_index(self) -> int | None:
        sys.exit("not now")

    def on_message(self, message: Any) -> Any:
        sys.exit(4)


def test_system_exit_in_a_handler_is_reported_like_other_errors(start: Start) -> None:
    ref = start(Exits)
    outcome = deliver(ref, batch(b"a", b"bad", b"c"))
    assert (outcome.count, type(outcome.error)) == (1, SystemExit)
    commands = ApplyCommands("n1", [(1, "op", b""), (2, "op", b"")], None)
    assert [ok for ok, _ in ref.ask(commands, timeout=WAIT)] == [False, False]
    with pytest.raises(HandlerFailed, match="Exits raised SystemExit: not now"):
        ref.ask(BeginCommands("n1"), timeout=WAIT)
    with pytest.raises(CoterieError, match="SystemExit"):
        ref.ask("a message of the application's own", timeout=WAIT)
    assert deliver(ref, batch(b"d")).count == 1


class Coroutine(HandlerActor):
    async def handle_sync(self, topic: str, data: bytes) -> None:  # type: ignore[override]
        raise AssertionError("nobody awaits it")


class Generator(HandlerActor):
    def handle_apply(self, index: int, op: str, data: bytes) -> Iterator[bytes]:  # type: ignore[override]
        yield b"nobody asks for it"


@pytest.mark.parametrize(("kind", "method"), [(Coroutine, "handle_sync"), (Generator, "handle_apply")])
def test_coroutine_or_generator_method_is_refused(kind: type[HandlerActor], method: str) -> None:
    with pytest.raises(InvalidRequest, match=f"{method} must not be"):
        kind.start()


def test_coroutine_method_of_a_plain_object_is_refused() -> None:
    class Service:
        async def handle_write(self, op: str, request: bytes) -> bytes:
            return b""

    with pytest.raises(InvalidRequest, match="handle_write"):
        ObjectHandler.start(Service())


def test_a_snapshot_whose_receiver_has_stopped_closes_its_file(tmp_path):
    file = StateFile(tmp_path)
    file.append(b"block")
    descriptor = file._file
    del file
    assert descriptor.closed


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full")
def test_a_full_disk_fails_the_writer_of_a_small_state_file(tmp_path, monkeypatch):
    """Its reader is in a transaction of the buffer, where an error ends the node."""
    monkeypatch.setattr("tempfile.TemporaryFile", lambda **_: Path("/dev/full").open("r+b"))  # noqa: SIM115 - `StateFile` closes it
    with pytest.raises(OSError, match="No space left"):
        StateFile(tmp_path, blocks=[b"small"])

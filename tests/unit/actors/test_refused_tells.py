"""A publish that a handler tells, and that can never succeed, fails the record that told it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import Literal

import pykka
import pytest

from coterie.actors import pending_publishes
from coterie.actors.errors import AccessDenied, IdConflict, InvalidRequest, PayloadTooLarge, RejectRecord, VersionMismatch
from coterie.actors.handler import HandlerActor
from coterie.actors.handler_messages import Deliver, Delivered
from coterie.actors.messages import Publish, PublishMany, Request
from coterie.actors.runtime import LightFuture, Ref
from coterie.actors.runtime.futures import refused
from coterie.sdk.calls.loop import EventLoop


class Relay(HandlerActor):
    """Tells each record to a node whose answers the test gives."""

    def __init__(self, node: Node) -> None:
        super().__init__()
        self.target = node

    def handle_sync(self, topic: str, data: bytes) -> None:
        told = pending_publishes.current.get()
        assert told is not None
        told.publish(self.target, Publish("out", data), lambda message, error: None)
        if data == b"rejected":
            raise RejectRecord("no good")


class Node:
    def __init__(self) -> None:
        self.ended = LightFuture[BaseException | None]()
        self.asked: list[tuple[bytes, LightFuture[object]]] = []
        self.relay: Ref[object] = Relay.start(self)

    def ask(self, message: Request[object], *, block: Literal[False]) -> LightFuture[object]:
        assert isinstance(message, Publish)
        self.asked.append((message.data, LightFuture()))
        return self.asked[-1][1]

    def restarts_until(self) -> float:
        return 0.0

    def is_alive(self) -> bool:
        return True

    def offer(self, first: int, *records: bytes, topic: str = "in") -> tuple[int, BaseException | None]:
        delivered: Delivered = self.relay.ask(Deliver(topic, first, list(records), 7, 123.0), timeout=60)
        return delivered.count, delivered.error

    def answer(self, **errors: Exception) -> list[bytes]:
        """Answer the open publishes, and return their data."""
        asked, self.asked = self.asked, []
        for data, answer in asked:
            if error := errors.get(data.decode()):
                answer.fail(error)
            else:
                answer.set(None)
        return [data for data, _ in asked]


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    monkeypatch.setattr("coterie.actors.handler.MAX_BATCH_TIME", 600.0)
    monkeypatch.setattr("coterie.actors.handler.TOLD_PATIENCE", 0.0)
    node = Node()
    yield node
    node.relay.stop()


@pytest.mark.parametrize("error", [PayloadTooLarge("no"), InvalidRequest("no"), AccessDenied("no"), VersionMismatch("no")], ids=repr)
def test_the_first_record_with_a_refusal_fails(node: Node, error: Exception) -> None:
    assert node.offer(1, b"a", b"b", b"c") == (0, None)
    node.answer(b=error, c=InvalidRequest("later"))
    assert node.offer(1, b"a", b"b", b"c") == (1, error)


def test_a_refusal_fails_no_record_of_another_topic(node: Node) -> None:
    error = AccessDenied("no")
    node.offer(1, b"a")
    node.answer(a=error)
    assert node.offer(1, b"x", topic="other") == (0, None)
    node.answer()
    assert node.offer(1, b"x", topic="other") == (1, None)
    assert node.offer(1, b"a") == (0, error)


def test_retries_do_not_repeat_the_later_records(node: Node) -> None:
    error = AccessDenied("no")
    for expected in ([b"a", b"b"], [b"a"], [b"a"]):
        node.offer(1, b"a", b"b")
        assert node.answer(a=error) == expected
        assert node.offer(1, b"a", b"b") == (0, error)
    node.offer(2, b"b", b"c", b"d")
    assert node.answer() == [b"b"]
    assert node.offer(2, b"b", b"c", b"d") == (1, None)
    node.offer(3, b"c", b"d")
    assert node.answer() == [b"c", b"d"]


def test_a_record_keeps_the_error_that_it_has_raised(node: Node) -> None:
    node.offer(1, b"a", b"rejected")
    node.answer(rejected=AccessDenied("no"))
    count, error = node.offer(1, b"a", b"rejected")
    assert (count, type(error)) == (1, RejectRecord)


def test_a_conflict_fails_no_record_since_the_publish_becomes_a_letter(node: Node) -> None:
    node.offer(1, b"a", b"b")
    node.answer(a=IdConflict("no"))
    assert node.offer(1, b"a", b"b") == (2, None)


@pytest.mark.parametrize(("culprit", "fails"), [("record", True), ("ahead", False), ("behind", False)])
def test_the_other_messages_of_an_actor_fail_no_record(culprit: str, fails: bool) -> None:
    told, all_sent = pending_publishes.TellCollector(), threading.Event()

    class Busy(pykka.ThreadingActor):
        def on_receive(self, message: str) -> None:
            if message != "first record":
                assert all_sent.wait(60)
            if message == culprit:
                collector = pending_publishes.current.get()
                assert collector is not None
                collector.refuse(InvalidRequest("no"))

    actor = Busy.start()
    try:
        with told:  # Only the records of an actor that has told something are marked.
            told.refuse(InvalidRequest("the first tell"))
        assert told.take_refusal() is not None
        with told, pending_publishes.delegated_to(actor):
            actor.tell("first record")
        with told:
            answers = [actor.ask("ahead", block=False)]
            with pending_publishes.delegated_to(actor):
                answers.append(actor.ask("record", block=False))
            answers.append(actor.ask("behind", block=False))
            all_sent.set()
            pykka.get_all(answers, timeout=60)
    finally:
        actor.stop()
    assert (told.take_refusal() is not None) == fails


@pytest.mark.parametrize(("starter", "fails"), [(0, False), (1, True)])
def test_the_task_of_an_earlier_record_fails_no_record(starter: int, fails: bool) -> None:
    loop, done, tasks, second_runs = EventLoop(), list[None](), list[asyncio.Task[None]](), asyncio.Event()
    told = pending_publishes.TellCollector(done.__len__)

    async def tell_later() -> None:
        await second_runs.wait()
        told.refuse(InvalidRequest("no"))

    async def function() -> None:
        if len(done) == starter:
            tasks.append(asyncio.create_task(tell_later()))
        if done:
            second_runs.set()
            await tasks[0]

    try:
        with told:
            for _ in range(2):
                loop.call(function)
                done.append(None)
    finally:
        loop.end_thread()
    assert (told.take_refusal() is not None) == fails


def test_an_empty_batch_of_publishes_fails_no_record(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node, "ask", lambda message, block: refused(InvalidRequest("give 1 or more records")))
    told = pending_publishes.TellCollector()
    with told:
        assert told.publish(node, PublishMany("out", []), lambda message, error: None)
    assert told.wait(60) is pending_publishes.Outcome.SETTLED
    assert told.take_refusal() is None

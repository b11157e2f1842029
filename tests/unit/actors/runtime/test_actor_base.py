"""The actor base class: batches, timers, crashes, stopping, and forks."""

from __future__ import annotations

import contextlib
import os
import threading
import time
import weakref

import pykka
import pytest

from coterie.actors.errors import CoterieError, InvalidRequest, StorageError
from coterie.actors.runtime import LATER, MAX_RESTARTS, Actor, Crash, LightFuture, gather, presence
from coterie.transport import logs
from tests.support import borrowed
from tests.support.cores.actors import actor_of
from tests.support.waiting import eventually


class Probe(Actor):
    """Reacts to each message by its text, and records it in `seen`."""

    concern = "probe"

    def __init__(self, **kwargs: object) -> None:
        super().__init__("n1", **kwargs)  # type: ignore[arg-type]
        self.seen: list[object] = []
        self.bursts: list[int] = []
        self.starts = 0
        self.gate = threading.Event()
        self.entered = threading.Event()
        self._in_burst = 0
        self.kept: list[LightFuture] = []

    def on_start(self) -> None:
        self.starts += 1

    def on_receive(self, message: object) -> object:
        self._in_burst += 1
        self.seen.append(message)
        if message == "wait":
            self.entered.set()
            assert self.gate.wait(10)
        elif message == "boom":
            raise ValueError("boom")
        elif message == "disk":
            raise StorageError("the disk is gone")
        elif message == "exit":
            raise SystemExit(3)
        elif message == "typed":
            raise InvalidRequest("no")
        elif message == "later":
            assert self.reply_to is not None
            self.kept.append(self.reply_to)
            return LATER
        elif isinstance(message, tuple) and message[0] == "wake":
            self.wake_at(time.monotonic() + message[1])
            if message[-1] == "wait":
                assert self.gate.wait(10)
        return ("echo", message)

    def flush(self) -> None:
        self.bursts.append(self._in_burst)
        self._in_burst = 0

    def on_wake(self, now: float) -> None:
        self.seen.append("woken")

    def on_stop(self) -> None:
        for future in self.kept:
            future.fail(pykka.ActorDeadError("stopping"))
        self.kept = []


@pytest.fixture
def crashes() -> list[Crash]:
    return []


@pytest.fixture
def probe(crashes: list[Crash]):
    reported = threading.Condition()

    def on_crash(crash: Crash) -> None:
        with reported:
            crashes.append(crash)
            reported.notify_all()

    ref = Probe.start(on_crash=on_crash)
    ref.reported = reported  # type: ignore[attr-defined]
    yield ref
    ref.stop()


def wait_for_crashes(ref: object, crashes: list[Crash], count: int) -> None:
    with ref.reported:  # type: ignore[attr-defined]
        assert ref.reported.wait_for(lambda: len(crashes) >= count, 10)  # type: ignore[attr-defined]


def test_error_does_not_keep_the_refused_message_in_memory():
    class Message:
        pass

    class Refusing(Actor):
        def on_receive(self, message: object) -> object:
            raise InvalidRequest("no")

    refusing = Refusing.start()
    try:
        message = Message()
        alive = weakref.ref(message)
        asked = refusing.ask(message, block=False)
        del message
        with pytest.raises(InvalidRequest):
            refusing.ask("the next one", timeout=10)
        assert isinstance(asked.error, InvalidRequest)
        assert alive() is None
    finally:
        refusing.stop()


def test_ask_returns_the_reply_or_raises_the_error(probe):
    assert probe.ask("x", timeout=5) == ("echo", "x")
    with pytest.raises(InvalidRequest):
        probe.ask("typed", timeout=5)
    assert probe.ask("still here", timeout=5) == ("echo", "still here")


def test_waiting_messages_are_handled_as_one_batch_with_one_flush(probe):
    actor = actor_of(probe)
    probe.tell("wait")
    assert actor.entered.wait(10)
    for n in range(50):
        probe.tell(n)
    actor.gate.set()
    probe.ask("end", timeout=5)
    probe.ask("after the flush", timeout=5)
    assert actor.bursts[0] == 1
    assert max(actor.bursts[1:3]) >= 50


def test_delayed_reply_resolves_the_future_later(probe):
    future = probe.ask("later", block=False)
    probe.ask("x", timeout=5)
    assert not future.done
    actor_of(probe).kept.pop().set("now")
    assert future.get(timeout=5) == "now"


def test_timer_waits_until_queued_messages_are_handled(probe):
    actor = actor_of(probe)
    probe.tell(("wake", 0.05, "wait"))
    eventually(lambda: actor.seen)
    probe.tell("heartbeat")
    time.sleep(0.1)  # the stall: the timer expires while the actor is blocked
    actor.gate.set()
    eventually(lambda: "woken" in actor.seen)
    assert actor.seen.index("heartbeat") < actor.seen.index("woken")


def test_timer_fires_under_constant_load(probe):
    actor = actor_of(probe)
    probe.ask(("wake", 0.02), timeout=5)
    deadline = time.monotonic() + 5
    while "woken" not in actor.seen and time.monotonic() < deadline:
        for n in range(100):
            probe.tell(n)
    assert "woken" in actor.seen


def test_actor_restarts_after_a_crash_and_keeps_its_inbox(probe, crashes, caplog):
    probe.tell("boom")
    wait_for_crashes(probe, crashes, 1)
    assert probe.ask("x", timeout=5) == ("echo", "x")
    assert not crashes[0].fatal
    assert actor_of(probe).starts == 2
    assert "boom" in caplog.text


def test_too_many_crashes_are_fatal(probe, crashes):
    for _ in range(MAX_RESTARTS + 1):
        probe.tell("boom")
    wait_for_crashes(probe, crashes, MAX_RESTARTS + 1)
    assert crashes[-1].fatal
    with pytest.raises(pykka.ActorDeadError):
        probe.ask("x", timeout=5)


def test_storage_error_is_fatal_at_once(probe, crashes):
    with pytest.raises(StorageError):
        probe.ask("disk", timeout=5)
    wait_for_crashes(probe, crashes, 1)
    assert crashes[0].fatal
    assert isinstance(crashes[0].error, StorageError)


def test_system_exit_in_one_actor_does_not_stop_others(probe, crashes):
    other = Probe.start()
    try:
        probe.tell("exit")
        wait_for_crashes(probe, crashes, 1)
        assert other.ask("x", timeout=5) == ("echo", "x")
    finally:
        other.stop()


def test_system_exit_fails_the_request_that_caused_it(probe, crashes):
    with pytest.raises(CoterieError, match="SystemExit"):
        probe.ask("exit", timeout=5)
    wait_for_crashes(probe, crashes, 1)
    assert probe.ask("x", timeout=5) == ("echo", "x")


def test_requests_that_race_with_stop_all_get_a_reply():
    for _ in range(50):
        ref = Probe.start()
        futures: list[LightFuture] = []
        go = threading.Event()

        def ask(ref=ref, futures=futures, go=go) -> None:
            go.wait(5)
            for _ in range(20):
                futures.append(ref.ask("x", block=False))

        askers = [threading.Thread(target=ask) for _ in range(3)]
        for asker in askers:
            asker.start()
        go.set()
        ref.stop()
        for asker in askers:
            asker.join()
        for future in futures:
            with contextlib.suppress(pykka.ActorDeadError):
                assert future.get(timeout=5) == ("echo", "x")


def test_stop_fails_delayed_replies(probe):
    future = probe.ask("later", block=False)
    probe.stop()
    with pytest.raises(pykka.ActorDeadError):
        future.get(timeout=5)


def test_reference_used_after_a_fork_raises_an_error(probe):
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:  # the child must not run pytest's teardown
        try:
            probe.tell("x")
            os.write(writer, b"no error")
        except RuntimeError as error:
            os.write(writer, str(error).encode())
        finally:
            os._exit(0)
    os.close(writer)
    os.waitpid(child, 0)
    output = os.read(reader, 1000)
    os.close(reader)
    assert b"fork" in output


def test_actor_started_after_a_fork_works():
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.write(writer, repr(Probe.start().ask("x", timeout=10)).encode())
        except BaseException as error:  # noqa: BLE001 - reported to the parent
            os.write(writer, repr(error).encode())
        finally:
            os._exit(0)
    os.close(writer)
    os.waitpid(child, 0)
    output = os.read(reader, 1000)
    os.close(reader)
    assert output == repr(("echo", "x")).encode()


def test_pykka_proxies_work(probe):
    assert probe.proxy().starts.get(timeout=5) == 1


def test_future_wakes_all_waiting_threads():
    future, got, barrier = LightFuture(), [], threading.Barrier(9)

    def wait() -> None:
        barrier.wait(5)
        got.append(future.get(timeout=10))

    threads = [threading.Thread(target=wait) for _ in range(8)]
    for thread in threads:
        thread.start()
    barrier.wait(5)
    future.set(7)
    for thread in threads:
        thread.join(10)
    assert got == [7] * 8


def test_future_can_be_read_again_after_a_timeout():
    future = LightFuture()
    with pytest.raises(pykka.Timeout):
        future.get(timeout=0.01)
    future.set(1)
    assert future.get(timeout=0) == 1
    assert future.map(lambda x: x + 1).get(timeout=1) == 2


def test_callback_runs_once_whether_added_before_or_after_the_result():
    future, calls = LightFuture(), []
    future.on_done(lambda: calls.append("before"))
    future.set(1)
    future.on_done(lambda: calls.append("after"))
    assert calls == ["before", "after"]


def test_gather_resolves_after_the_last_future():
    futures, calls = [LightFuture() for _ in range(3)], []
    gather(futures).on_done(lambda: calls.append("all"))
    for future in futures[:2]:
        future.set(None)
    assert calls == []
    futures[2].fail(ValueError())
    assert calls == ["all"]


def test_callback_that_raises_does_not_affect_other_callbacks(caplog):
    future, calls = LightFuture(), []
    future.on_done(lambda: 1 / 0)
    future.on_done(lambda: calls.append("the other"))
    future.fail(ValueError("x"))
    assert calls == ["the other"]
    assert logs.backlog.drain(5.0)
    assert "a callback of a future failed" in caplog.text


class Recorder(Actor):
    concern = "recorder"

    def __init__(self) -> None:
        super().__init__("n1")
        self.seen: list[tuple[object, int]] = []
        self.woken = threading.Event()

    def on_receive(self, message: object) -> None:
        self.seen.append((message, threading.get_ident()))
        if message == "wake":
            self.wake_at(time.monotonic() + 0.01)
        elif message == "disk":
            raise StorageError("the disk is gone")

    def on_wake(self, now: float) -> None:
        self.woken.set()


def test_idle_actor_handles_a_message_in_the_thread_that_runs_it():
    ref = Recorder.start()
    try:
        ref.ask("first")
        deadline = time.monotonic() + 10
        while ref.actor.seen[-1][1] != threading.get_ident():  # its own thread may still be on its way back to the inbox
            assert time.monotonic() < deadline
            assert ref.run("wake")
        assert ref.actor.woken.wait(10)  # by its own thread, which was asleep without a timer
    finally:
        ref.stop()
    assert not ref.run("late")


class Writer(Actor):
    """Stands for an actor that writes its messages to a disk."""

    def __init__(self) -> None:
        super().__init__("n1")
        self.received: list[object] = []
        self.written: list[tuple[object, int]] = []

    def on_receive(self, message: object) -> None:
        self.received.append(message)

    def flush(self) -> None:
        if not self.may_block:
            self.finish_later()
            return
        received, self.received = self.received, []
        self.written += [(message, threading.get_ident()) for message in received]


def test_actor_leaves_slow_work_to_its_own_thread():
    ref = Writer.start()
    try:
        for number in range(1000):
            assert ref.run(number, may_block=False)
            if number % 7 == 0:
                ref.ask("wait")
        ref.ask("wait")
        eventually(lambda: not ref.actor.received, "everything is written", within=10)
        written = [(message, thread) for message, thread in ref.actor.written if message != "wait"]
        assert written == [(number, ref.actor._thread.ident) for number in range(1000)]
    finally:
        ref.stop()


def test_crash_in_the_thread_of_a_sender_stops_only_the_actor():
    ref = Recorder.start()
    ref.ask("first")
    while ref.run("disk"):  # sent while its own thread is on its way back to the inbox
        pass
    thread = ref.actor._thread
    thread.join(10)
    assert not thread.is_alive()
    with pytest.raises(pykka.ActorDeadError):
        ref.ask("late", timeout=10)


def test_messages_of_one_sender_keep_their_order_whether_run_or_sent():
    ref = Recorder.start()

    def send(sender: int) -> None:
        for number in range(3000):
            (ref.run if number % 3 else ref.send)((sender, number))

    senders = [threading.Thread(target=send, args=(sender,)) for sender in range(3)]
    try:
        for thread in senders:
            thread.start()
        for thread in senders:
            thread.join()
        ref.ask("last")
        seen = [message for message, _ in ref.actor.seen[:-1]]
        assert [[number for who, number in seen if who == sender] for sender in range(3)] == [list(range(3000))] * 3
    finally:
        ref.stop()


class Clock(Actor):
    """Sets its timer with each message."""

    set_at = woken_at = 0.0

    def on_receive(self, message: object) -> None:
        self.set_at = time.monotonic() + 0.0002
        self.wake_at(self.set_at)

    def on_wake(self, now: float) -> None:
        self.woken_at = now


def test_timer_set_in_the_thread_of_a_sender_always_fires():
    ref = Clock.start("n1")
    clock = ref.actor

    def send(number: int) -> None:
        for _ in range(20):
            (ref.run if number % 3 else ref.send)("set")

    try:
        for _ in range(200):
            senders = [threading.Thread(target=send, args=(number,)) for number in range(4)]
            for sender in senders:
                sender.start()
            for sender in senders:
                sender.join()
            eventually(lambda: clock.woken_at >= clock.set_at, "the timer has fired", within=10)
    finally:
        ref.stop()


def test_the_suite_notices_a_disk_in_a_borrowed_thread(tmp_path):
    class Careless(Actor):
        def on_receive(self, message):
            presence.has_ended(tmp_path, message)

    ref = Careless.start()
    eventually(lambda: ref.actor.run_if_idle("1-a", may_block=True))
    assert not borrowed.violations
    eventually(lambda: ref.actor.run_if_idle("1-a", may_block=False))
    assert "on_receive" in borrowed.violations.pop()
    ref.stop()


def test_a_timer_fires_if_its_time_passes_as_the_wait_begins() -> None:
    class Imminent(float):
        def __sub__(self, now: float) -> float:
            return 1e-9

    class Ticker(Actor):
        concern = "ticker"
        ticks = 0

        def on_receive(self, message: object) -> None:
            self.wake_at(Imminent(time.monotonic()))

        def on_wake(self, now: float) -> None:
            self.ticks += 1
            if self.ticks < 5000:
                self.actor_ref.tell("again")

    ref = Ticker.start("n1")
    try:
        ref.tell("begin")
        eventually(lambda: actor_of(ref).ticks == 5000)
    finally:
        ref.stop()

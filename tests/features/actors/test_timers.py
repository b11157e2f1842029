"""Timers, for named actors and for keys."""

import threading
from dataclasses import dataclass
from datetime import UTC, datetime

import pytest

from coterie import ClusterActor, HandlerFailed, InvalidRequest, PayloadTooLarge, RejectRecord
from coterie.testing import LocalActor
from tests.support.waiting import TIMEOUT, eventually


@dataclass
class Ring:
    text: str


class Clock(ClusterActor[list[str]]):
    def __init__(self, gate=None):
        super().__init__()
        self.gate = gate

    def set(self, name: str, text: str, after: float) -> None:
        self.timers.set(name, Clock.note, args=(text,), after=after)

    def repeat(self, every: float, text: str = "tick") -> None:
        self.timers.set("tick", self.note, args=(text,), every=every)

    def cancel(self, name: str) -> None:
        self.timers.cancel(name)

    def note(self, text: str) -> None:
        if text == "fails":
            raise RejectRecord(text)
        self.state.append(text)

    def block(self) -> None:
        self.gate.wait(TIMEOUT)

    def at_once(self, fails: bool) -> None:
        self.timers.set("ring", Ring(f"fails: {fails}"), at=datetime(2020, 1, 1, tzinfo=UTC))
        if fails:
            raise ValueError

    def race(self, name: str, key: str | None) -> None:
        """Let two timers become due behind the messages that change them."""
        own = self.node.actor_named(name, Clock, key=key)
        own.tell(Clock.block)
        own.tell(Clock.set, "one", "new", 0)
        own.tell(Clock.cancel, "two")
        self.set("one", "replaced", 0)
        self.set("two", "cancelled", 0)

    def end(self) -> None:
        self.delete_key()

    def on_receive(self, message: Ring) -> None:
        self.state.append(message.text)


@pytest.fixture(params=[None, "key"], ids=["named", "key"])
def clock(request, cluster, run):
    """Return the address of a clock, and a function that starts a process for it."""
    name = request.node.name[-200:]
    gate = threading.Event()
    address = cluster.actor_named(name, Clock, key=request.param)
    address.gate = gate
    address.start = lambda: run(Clock, name, each=request.param, args=(gate,), grace=0.1)
    address.host = address.start()
    yield address
    gate.set()


def waiting(cluster, clock):
    return next(each.waiting for each in cluster.status().actors if each.name == clock.name)


@pytest.mark.smoke
def test_a_timer_commits_with_its_message_and_outlasts_its_process(clock):
    with pytest.raises(HandlerFailed):
        clock.ask(Clock.at_once, True)
    clock.ask(Clock.set, "later", "too early", 3600)
    clock.ask(Clock.set, "later", "later", 0.3)
    clock.ask(Clock.at_once, False)
    clock.host.stop()
    clock.start()
    eventually(lambda: len(clock.state()) == 2)
    assert sorted(clock.state()) == ["fails: False", "later"]


@pytest.mark.parametrize("same_page", [False, True])
def test_a_timer_that_is_due_never_arrives_once_it_is_replaced_or_cancelled(cluster, clock, same_page):
    clock.ask(Clock.race, clock.name, clock.key or None)
    eventually(lambda: waiting(cluster, clock) == 5)
    if same_page:
        clock.host.stop()
        clock.start()
    clock.gate.set()
    eventually(lambda: "new" in clock.state())
    assert clock.state() == ["new"]


def test_at_most_one_tick_waits_and_a_failed_one_ends_nothing(cluster, clock):
    clock.ask(Clock.repeat, 0.02, "fails")
    eventually(lambda: len(cluster.dead_letters(topic=f"coterie.actor/{clock.name}").letters) >= 2)
    clock.ask(Clock.repeat, 0.02)
    eventually(lambda: len(clock.state()) >= 3)
    clock.tell(Clock.block)
    other = cluster.actor_named(f"other {clock.name}", Clock)
    clock.host.register(Clock, name=other.name)
    other.ask(Clock.set, "measure", "ten periods", 0.2)
    eventually(other.state)
    assert waiting(cluster, clock) == 2
    clock.tell(Clock.cancel, "tick")
    clock.gate.set()
    eventually(lambda: waiting(cluster, clock) == 0)


def test_a_test_moves_the_clock_itself():
    with LocalActor(Clock, key="ada") as clock:
        clock.tell(Clock.set, "once", "once", 90)
        clock.tell(Clock.repeat, 60)
        clock.advance("59s")
        clock.tell(Clock.repeat, 60)
        assert {name: (timer.due, timer.every) for name, timer in clock.timers.items()} == {"once": (90, None), "tick": (60, 60)}
        clock.advance("61s")
        assert clock.state == ["tick", "once", "tick"]
        clock.tell(Clock.end)
        assert (clock.deleted, clock.timers, clock.state) == (True, {}, [])


@pytest.mark.parametrize(
    ("message", "options", "text"),
    [
        (Ring(""), {}, "exactly one"),
        (Ring(""), {"after": 1, "every": 1}, "exactly one"),
        (Ring(""), {"every": 0}, "every=0"),
        (Ring(""), {"at": datetime(2030, 1, 1)}, "time zone"),
        (Ring(""), {"after": 1, "args": (1,)}, "no method"),
        (Clock.note, {"after": 1, "args": "text"}, "give a tuple"),
        (7, {"after": 1}, "could never be handled"),
    ],
)
def test_a_wrong_timer_is_refused_when_it_is_set(message, options, text):
    class Wrong(Clock):
        def on_start(self):
            self.timers.set("wrong", message, **options)

    with pytest.raises(InvalidRequest, match=text):
        LocalActor(Wrong)


def test_the_names_of_timers_count_towards_what_a_call_sends():
    class Many(Clock):
        def on_start(self):
            for number in range(35_000):
                self.timers.cancel(f"{number:0255}")

    with pytest.raises(PayloadTooLarge, match="divide the work"):
        LocalActor(Many)


def test_an_older_class_keeps_its_own_key_and_timers():
    class Old(ClusterActor[None]):
        def __init__(self):
            super().__init__()
            self.timers = [1]

        @property
        def key(self):
            return "own"

        def on_receive(self, message: None) -> tuple[str, list[int]]:
            return self.key, self.timers

    assert LocalActor(Old).ask(None) == ("own", [1])

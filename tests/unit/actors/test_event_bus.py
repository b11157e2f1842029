"""The event bus delivers in order, never blocks, and counts missed events."""

from __future__ import annotations

import gc
import sys
import threading
from collections.abc import Iterator
from typing import Any

import attrs
import pykka
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.actors.config import Config
from coterie.actors.errors import InvalidRequest
from coterie.actors.event_bus import MOST_PAST, Callbacks, CurrentState, Emit, EventBacklog, EventBus, ForgetState, GetMissed
from coterie.actors.messages import (
    ElectionEnd,
    ElectionStart,
    Event,
    EventsMissed,
    LeaderChanged,
    LeaderInfo,
    MemberFailed,
    MemberJoin,
    MemberLeave,
    Subscribe,
)
from coterie.actors.runtime import MAX_RESTARTS, Actor, Ref
from tests.support.cores.actors import actor_of
from tests.support.waiting import eventually

WAIT = 10.0


@pytest.fixture
def bus() -> Iterator[Ref]:
    ref = EventBus.start("n1")
    yield ref
    ref.stop()


def event(number: int) -> Event:
    return MemberJoin(0.0, number, "n2", "n2:1")


def emit(bus: Ref, *numbers: int) -> None:
    for number in numbers:
        bus.tell(Emit(event(number)))
    bus.ask(GetMissed(), timeout=WAIT)  # returns after all earlier events are delivered


def test_stream_gets_later_events_in_order(bus: Ref) -> None:
    emit(bus, 1)
    stream = bus.ask(Subscribe(replay=False))
    emit(bus, 2, 3)
    assert [stream.get(WAIT).term, next(stream).term] == [2, 3]
    assert stream.get(0.0) is None


def test_a_new_listener_can_first_get_the_latest_events(bus: Ref) -> None:
    emit(bus, *range(250))
    bus.tell(Emit(LeaderChanged(1.0, 250), news=False))  # changes only the state
    stream = bus.ask(Subscribe(replay=False, past=True))
    emit(bus, 251)
    assert [event.term for event in iter(lambda: stream.get(0), None)] == [*range(250 - MOST_PAST, 250), 251]


def test_two_streams_get_the_same_events(bus: Ref) -> None:
    streams = [bus.ask(Subscribe()) for _ in range(2)]
    emit(bus, *range(5))
    assert [[stream.get(0).term for _ in range(5)] for stream in streams] == [list(range(5))] * 2


class Quick(Actor):
    concern = "listener"

    def __init__(self) -> None:
        super().__init__()
        self.received: list[int] = []

    def on_receive(self, message: Any) -> Any:
        return self.received if message == "received" else self.received.append(message.term)


@pytest.mark.parametrize("wrong", [{"listener": "n2"}, {"listener": print}, {"capacity": 0}, {"capacity": None}, {"capacity": "many"}])
def test_invalid_subscription_is_refused(bus: Ref, wrong: dict[str, Any]) -> None:
    stream = bus.ask(Subscribe())
    with pytest.raises(InvalidRequest, match=next(iter(wrong))):
        bus.ask(Subscribe(**wrong))
    emit(bus, 1)
    assert stream.get(0).term == 1


def test_listener_that_stops_does_not_affect_the_others(bus: Ref, monkeypatch: pytest.MonkeyPatch) -> None:
    gone, present = Quick.start(), Quick.start()
    bus.ask(Subscribe(listener=gone))
    stream = bus.ask(Subscribe())
    bus.ask(Subscribe(listener=present))
    gone.stop()
    monkeypatch.setattr(gone, "is_alive", lambda: True)  # as if it had stopped right after the check
    emit(bus, 1, 2)
    assert [stream.get(0).term, stream.get(0).term] == [1, 2]
    assert present.ask("received") == [1, 2]
    present.stop()


def test_slow_listener_misses_the_newest_events_and_the_loss_is_counted(bus: Ref) -> None:
    slow, quick = bus.ask(Subscribe(capacity=2)), bus.ask(Subscribe())
    emit(bus, *range(10))
    assert (slow.missed, quick.missed, bus.ask(GetMissed())) == (8, 0, 8)
    assert [slow.get(0).term, slow.get(0).term] == [0, 1]
    gap = slow.get(0)
    assert isinstance(gap, EventsMissed)
    assert (gap.count, gap.term) == (8, 9)
    assert slow.get(0) == attrs.evolve(event(9), current=True)
    assert slow.get(0) is None
    emit(bus, 10)
    assert slow.get(0).term == 10
    slow.close()
    assert bus.ask(GetMissed()) == 8


def test_abandoned_stream_is_dropped_and_counts_no_losses(bus: Ref) -> None:
    dropped = bus.ask(Subscribe(capacity=2))
    emit(bus, *range(5))
    assert bus.ask(GetMissed()) == 3
    del dropped  # `for event in cluster.events(): break` does the same
    gc.collect()
    emit(bus, *range(100))
    assert bus.ask(GetMissed()) == 3


# -- the current state ------------------------------------------------------------------------------------------------------------


def waiting_events(stream: Any) -> list[Any]:
    """Return all waiting events."""
    return list(iter(lambda: stream.get(0), None))


def emit_events(bus: Ref, *events: Event, news: bool = True) -> None:
    for one in events:
        bus.tell(Emit(one, news))
    bus.ask(GetMissed(), timeout=WAIT)


def now(one: Event) -> Event:
    return attrs.evolve(one, current=True)


ONE, TWO = LeaderChanged(1.0, 1, "n1", "n1:1"), LeaderChanged(2.0, 2, "n2", "n2:1")
N2, N3 = MemberJoin(1.0, 1, "n2", "n2:7"), MemberJoin(1.5, 1, "n3", "n3:7")


def test_new_subscriber_first_gets_the_current_state_marked_as_such(bus: Ref) -> None:
    assert waiting_events(bus.ask(Subscribe())) == []
    emit_events(bus, ONE, N2, N3, ElectionStart(1.8, 1), TWO, MemberFailed(2.0, 2, "n3", "n3:7"))
    late, later = bus.ask(Subscribe()), bus.ask(Subscribe(replay=False))
    emit_events(bus, N3)
    assert waiting_events(late) == [now(TWO), now(N2), N3]
    assert waiting_events(later) == [N3]


def test_current_state_has_no_members_that_left_or_failed(bus: Ref) -> None:
    emit_events(bus, N2, N3, MemberLeave(2.0, 1, "n2", "n2:7"), MemberFailed(2.0, 1, "n3", "n3:7"), attrs.evolve(N3, addr="n3:8"))
    assert waiting_events(bus.ask(Subscribe())) == [now(attrs.evolve(N3, addr="n3:8"))]


def test_current_state_includes_a_missing_leader(bus: Ref) -> None:
    lost = LeaderChanged(2.0, 1)
    emit_events(bus, ONE, lost)
    assert waiting_events(bus.ask(Subscribe())) == [now(lost)]


def test_silent_update_is_sent_only_to_later_subscribers(bus: Ref) -> None:
    stream = bus.ask(Subscribe())
    emit_events(bus, N2)
    emit_events(bus, attrs.evolve(N2, addr="n2:8"), news=False)
    assert waiting_events(stream) == [N2]
    assert waiting_events(bus.ask(Subscribe())) == [now(attrs.evolve(N2, addr="n2:8"))]


def test_gap_event_is_followed_by_the_state_at_that_time(bus: Ref) -> None:
    stream = bus.ask(Subscribe(capacity=2))
    emit_events(bus, ONE, N2, N3, TWO)  # the stream has space for two
    assert stream.get(0) == ONE
    emit_events(bus, MemberLeave(3.0, 2, "n2", "n2:7"))  # the gap event takes the free place
    received = [stream.get(0), stream.get(0)]
    emit_events(bus, N2)
    received += waiting_events(stream)
    assert received[0] == N2
    assert (received[1].count, received[1].term) == (3, 2)
    assert received[2:] == [now(TWO), now(N3), N2]
    assert stream.missed == 3


def test_listener_without_replay_gets_only_the_gap_event(bus: Ref) -> None:
    stream = bus.ask(Subscribe(capacity=1, replay=False))
    emit_events(bus, ONE, N2)
    assert [type(one) for one in waiting_events(stream)] == [LeaderChanged, EventsMissed]


@given(st.lists(st.one_of(st.just("take"), st.integers(0, 5)), max_size=60), st.integers(1, 4))
def test_every_event_is_delivered_in_order_or_counted_as_missed(steps: list[Any], capacity: int) -> None:
    """The last event for each member is always correct, however slow the listener is."""
    backlog, state = EventBacklog(capacity, replay=True), CurrentState()
    put, received = 0, []
    for number, step in enumerate(steps):
        if step == "take":
            received.append(backlog.take())
        else:
            put += 1
            one = MemberJoin(0.0, number, f"n{step}", "a:1")
            state.update(one)
            backlog.put(one, state.events())
            assert len(backlog) <= capacity + 1 + 6
    received += list(iter(backlog.take, None))
    received = [one for one in received if one is not None]
    news = [one for one in received if isinstance(one, MemberJoin) and not one.current]
    assert len(news) + sum(one.count for one in received if isinstance(one, EventsMissed)) == put
    assert [one.term for one in news] == sorted(one.term for one in news)
    last = {one.member_id: one.term for one in received if isinstance(one, MemberJoin)}
    assert last == {one.member_id: one.term for one in state.events() if isinstance(one, MemberJoin)}


# -- closing ----------------------------------------------------------------------------------------------------------------------


def test_closing_a_stream_ends_its_reader(bus: Ref) -> None:
    stream = bus.ask(Subscribe())
    seen: list[Any] = []
    reader = threading.Thread(target=lambda: seen.extend(stream))
    reader.start()
    emit(bus, 1)
    stream.close()
    reader.join(WAIT)
    assert not reader.is_alive()
    assert stream.closed
    assert [e.term for e in seen] in ([1], [])
    emit(bus, 2)
    assert stream.get(0) is None or stream.get(0) is None
    with bus.ask(Subscribe()) as managed:
        pass
    assert managed.closed


def test_stopping_the_bus_ends_streams_after_the_waiting_events() -> None:
    bus = EventBus.start("n1")
    stream = bus.ask(Subscribe())
    emit(bus, 1, 2)
    bus.stop()
    assert [e.term for e in stream] == [1, 2]


class Listener(Actor):
    concern = "listener"

    def __init__(self) -> None:
        super().__init__()
        self.received: list[Any] = []
        self.free, self.inside = threading.Event(), threading.Event()

    def on_receive(self, message: Any) -> Any:
        if message == "received":
            return self.received
        self.inside.set()
        assert self.free.wait(WAIT)
        self.received.append(EventsMissed if isinstance(message, EventsMissed) else message.term)
        return None


def test_actor_as_listener_has_a_limited_backlog_and_is_dropped_when_it_stops(bus: Ref) -> None:
    ref = Listener.start()
    listener = actor_of(ref)
    assert bus.ask(Subscribe(listener=ref, capacity=3)) is True
    emit(bus, 0)
    assert listener.inside.wait(WAIT)
    emit(bus, *range(1, 11))
    assert bus.ask(GetMissed()) == 7
    listener.free.set()
    eventually(
        lambda: len(ref.ask("received", timeout=WAIT)) == 6, "the gap and the current state arrive without another event", within=WAIT
    )
    assert ref.ask("received", timeout=WAIT) == [0, 1, 2, 3, EventsMissed, 10]
    ref.stop()
    emit(bus, 11)
    assert bus.is_alive()


def test_message_that_is_no_event_is_refused(bus: Ref) -> None:
    with pytest.raises(TypeError, match="str"):
        bus.ask("nonsense")


class Calls:
    def __init__(self, raises: bool = False) -> None:
        self.seen: list[Any] = []
        self.raises = raises

    def __call__(self, *arguments: Any) -> None:
        self.seen.append(arguments)
        if self.raises:
            raise RuntimeError("the application's own")


def test_callbacks_are_called_once_for_each_leadership_in_order() -> None:
    changed, started, ended = Calls(), Calls(), Calls()
    config = Config(node_id="n1", on_leader_change=changed, on_election_start=started, on_election_end=ended)
    assert Callbacks.wanted(config)
    ref = Callbacks.start(config)
    for one in (
        ElectionStart(0.0, 2),
        ElectionEnd(0.0, 2, "n1", "n1:2"),
        LeaderChanged(0.0, 2, "n1", "n1:2"),
        LeaderChanged(0.5, 2, "n1", "n1:2"),
        LeaderChanged(1.0, 2, "", ""),
        LeaderChanged(2.0, 3, "n2", "n2:2"),
        MemberJoin(3.0, 3, "n4", "n4:1"),
    ):
        ref.tell(one)
    ref.stop()
    assert changed.seen == [(LeaderInfo("n1", "n1:2", 2),), (LeaderInfo("", "", 2),), (LeaderInfo("n2", "n2:2", 3),)]
    assert (started.seen, ended.seen) == ([()], [(LeaderInfo("n1", "n1:2", 2),)])


def test_callback_that_raises_does_not_stop_later_calls() -> None:
    failing = Calls(raises=True)
    ref = Callbacks.start(Config(node_id="n1", on_leader_change=failing))
    for term in (1, 2):
        ref.tell(LeaderChanged(0.0, term, "n1", ""))
    ref.stop()
    assert len(failing.seen) == 2
    assert not Callbacks.wanted(Config(node_id="n1"))
    assert not [actor for actor in pykka.ActorRegistry.get_all() if isinstance(actor, Ref) and actor == ref]


def test_callback_that_exits_does_not_stop_later_calls() -> None:
    seen: list[LeaderInfo] = []

    def exits(info: LeaderInfo) -> None:
        seen.append(info)
        sys.exit(3)

    ref = Callbacks.start(Config(node_id="n1", on_leader_change=exits))
    for term in range(MAX_RESTARTS + 2):
        ref.tell(LeaderChanged(0.0, term, "n1", ""))
    ref.stop()
    assert len(seen) == MAX_RESTARTS + 2


def test_a_forgotten_state_is_not_replayed(bus: Ref) -> None:
    emit(bus, 1)
    bus.tell(ForgetState())
    stream = bus.ask(Subscribe())
    emit(bus, 2)
    assert stream.get(WAIT).term == 2

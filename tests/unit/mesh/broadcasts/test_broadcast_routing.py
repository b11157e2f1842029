"""The routing of broadcasts, between routers whose streams the test moves by hand."""

import random
from collections import deque

import pytest

from coterie import Overloaded
from coterie.mesh.broadcasts import routing
from coterie.mesh.broadcasts.messages import EVERY_NAME, LiveMessage
from coterie.mesh.broadcasts.routing import Router, Source
from coterie.proto import live_frames
from coterie.proto.errors import WireError


class Process:
    def __init__(self):
        self.got, self.missed, self.has_room = [], {}, True

    def deliver(self, message):
        if self.has_room and isinstance(message, LiveMessage):
            self.got.append(message.data)
        elif self.has_room:
            for name, count in message.counts.items():
                self.missed[name] = self.missed.get(name, 0) + count
        return self.has_room


class Stream:
    def __init__(self, net, caller, outlet):
        self.net, self.caller, self.outlet, self.attempt = net, caller, outlet, outlet.attempt
        self.forth, self.back, self.open, self.carried = deque(), deque(), True, []
        self.source = Source(caller, self.back.append)

    def send(self, frame):
        self.forth.append(frame)
        return self.open

    def close(self):
        self.open = False

    def step(self):
        """Move one frame each way. Returns whether there was any."""
        net, moved = self.net, self.open and bool(self.forth or self.back)
        if self.open and self.forth:
            self.carried.append(frame := live_frames.decode(data := self.forth.popleft()))
            net[self.outlet.member].from_source(self.source, frame, len(data), net.now)
        if self.open and self.back:
            net[self.caller].from_outlet(self.outlet, self.attempt, live_frames.decode(self.back.popleft()), net.now)
        return moved

    def cut(self):
        self.open = False
        self.net[self.outlet.member].from_source(self.source, None, 0, self.net.now)
        self.net[self.caller].from_outlet(self.outlet, self.attempt, None, self.net.now)


class Net(dict):
    def __init__(self):
        self.now, self.streams, self.paused = 0.0, [], set()
        for name in "abc":
            self[name] = Router(lambda outlet, name=name: self._open(name, outlet))
            self[name].set_members(set("abc") - {name}, (), self.now)

    def _open(self, caller, outlet):
        self.streams.append(Stream(self, caller, outlet))
        return self.streams[-1]

    def run(self, seconds=0.0):
        self.now += seconds
        for router in self.values():
            router.tick(self.now)
        while sum(each.step() for each in tuple(self.streams) if not self.paused & {each.caller, each.outlet.member}):
            pass

    def listen(self, node, name):
        process, answers = Process(), []
        self[node].listen(process, [name], lambda: answers.append(True), self.now)
        return process, answers

    def send(self, node, name, data):
        answers = []
        self[node].broadcast(LiveMessage(name, data), answers.append, self.now)
        return answers

    def copies(self, node):
        return sum(frame[0] == live_frames.MESSAGE for each in self.streams if each.outlet.member == node for frame in each.carried)


def test_one_copy_goes_to_each_interested_node_and_none_elsewhere():
    net = Net()
    (one, _), (other, _) = net.listen("b", "room"), net.listen("b", "room")
    assert not net.streams
    answers = net.send("a", "room", b"1")
    net.run()
    assert (one.got, other.got, net.copies("b"), net.copies("c"), answers) == ([b"1"], [b"1"], 1, 0, [True])
    net["b"].stop(one, None)
    net["b"].stop(other, "room")
    net.run()
    assert (net.send("a", "room", b"2"), net["b"].listeners) == ([False], 0)
    net.run()
    assert net.copies("b") == 1


def test_a_paused_member_delays_only_the_first_listener():
    net = Net()
    net.send("a", "room", b"")
    net.run()
    net.paused = {"a"}
    _, first = net.listen("b", "one")
    net.run(routing.PATIENCE / 2)
    assert not first
    net.run(routing.PATIENCE)
    assert first
    assert net.listen("b", "two")[1]
    net.paused = set()
    net.run()
    assert not net.listen("b", "three")[1]


@pytest.mark.parametrize("seconds", [0, routing.MAX_WAIT])
def test_little_waits_for_a_paused_member_and_it_learns_of_each_drop(seconds):
    net = Net()
    process, _ = net.listen("b", "room")
    net.send("a", "other", b"")
    net.run()
    net.paused = {"b"}
    assert all(net.send("a", "room", bytes([number]) * (1 << 20)) for number in range(60))
    net.run(seconds)
    net.paused = set()
    net.run()
    numbers = [data[0] for data in process.got]
    assert numbers == sorted(numbers)
    assert len(numbers) == (8 if seconds else 8 + 15)
    assert process.missed == {"room": 60 - len(numbers)} == {"room": net["a"].dropped["node"]}


def test_a_process_without_room_learns_of_its_drops_later():
    net = Net()
    process, _ = net.listen("a", "room")
    process.has_room = False
    for _ in range(3):
        net.send("a", "room", b"")
    process.has_room = True
    net.run()
    assert (process.got, process.missed, net["a"].dropped["process"], net["a"].waits) == ([], {"room": 3}, 3, False)


def test_a_stream_that_breaks_is_a_gap_but_a_graceful_stop_is_none():
    net = Net()
    process, _ = net.listen("b", "room")
    net.send("a", "room", b"a")
    net.send("c", "room", b"c")
    net.run()
    net["c"].close(net.now)
    net.run()
    for stream in net.streams:
        stream.cut()
    assert process.missed == {EVERY_NAME: 1}


@pytest.mark.parametrize("voter", [True, False])
def test_a_listener_learns_of_a_partition_without_a_further_message(voter):
    net = Net()
    process, _ = net.listen("b", "room")
    net["a"].set_members({"c"}, {"b"} if voter else (), net.now)
    net.send("a", "room", b"lost")
    net.run(60)
    net["a"].set_members({"b", "c"}, (), net.now)
    net.run()
    assert (process.got, sum(process.missed.values())) == ([], 1)


def test_a_listener_that_has_not_waited_for_a_member_learns_of_the_gap():
    net = Net()
    net.send("a", "other", b"")
    net.run()
    net.paused = {"a"}
    process, answered = net.listen("b", "room")
    net.run(routing.PATIENCE)
    net.send("a", "room", b"lost")
    net.paused = set()
    net.run()
    assert (answered, process.got, process.missed) == ([True], [], {EVERY_NAME: 1})


def test_a_message_for_one_listener_waits_for_it_within_limits():
    net = Net()
    net["a"].send_to_one("work", b"old", 2, 1.0, net.now)
    net["a"].send_to_one("work", b"1", 2, 60.0, net.now)
    with pytest.raises(Overloaded):
        net["a"].send_to_one("work", b"2", 2, 60.0, net.now)
    net.run(2)
    (one, _), (other, _) = net.listen("b", "work"), net.listen("c", "work")
    net.run()
    for data in (b"2", b"3"):
        net["a"].send_to_one("work", data, 2, 60.0, net.now)
    net.run()
    assert (sorted(one.got + other.got), net["a"].dropped["unclaimed"]) == ([b"1", b"2", b"3"], 1)
    assert one.got
    assert other.got


def test_messages_for_one_listener_outlast_a_listener_that_leaves_meanwhile():
    net = Net()
    first, _ = net.listen("b", "work")
    net.send("a", "other", b"")
    net.run()
    for number in range(12):  # more than the window takes
        net["a"].send_to_one("work", bytes([number]) * (1 << 20), 100, 60.0, net.now)
    net["b"].stop(first, "work")
    net.run()
    second, _ = net.listen("b", "work")
    net.run()
    assert [data[0] for data in second.got] == list(range(12))


def accepted(net, node, count, size):
    """Send messages for one listener until the node refuses one. Returns their numbers."""
    for number in range(count):
        try:
            net[node].send_to_one("work", bytes([number]) * size, 100, 60.0, net.now)
        except Overloaded:
            return list(range(number))
        net.run()
    return list(range(count))


@pytest.mark.parametrize("stuck", ["the sender's process", "a process elsewhere", "its node"])
def test_a_stuck_listener_makes_the_sender_refuse_and_loses_nothing(stuck):
    net = Net()
    worker, _ = net.listen("a" if stuck == "the sender's process" else "b", "work")
    net.send("a", "other", b"")
    net.run()
    worker.has_room, net.paused = stuck == "its node", {"b"} if stuck == "its node" else set()
    sent = accepted(net, "a", 100, 1 << 20)
    assert 15 <= len(sent) < 30
    net.run(2 * routing.MAX_WAIT)
    worker.has_room, net.paused = True, set()
    net.run()
    assert [data[0] for data in worker.got] == sent


def test_a_node_that_stops_leaves_its_messages_for_one_listener_to_another():
    net = Net()
    sent = accepted(net, "a", 5, 1)
    net["a"].close(net.now)
    net.run()
    worker, _ = net.listen("c", "work")
    net.run(1)
    assert [data[0] for data in worker.got] == sent


@pytest.mark.parametrize("seed", range(40))
def test_each_listener_gets_a_senders_messages_once_and_in_order_or_learns_of_a_gap(seed):
    net, rng, listeners = Net(), random.Random(seed), []
    for number in range(300):
        node, name, choice = rng.choice("abc"), rng.choice("wxyz"), rng.random()
        if choice < 0.05:
            listeners.append((name, *net.listen(node, name), []))
        elif choice < 0.35:
            net.send(node, name, data := f"{node} {number:03}".encode())
            for wanted, _, answered, expected in listeners:
                expected.extend([data] if answered and wanted == name else [])
        elif choice < 0.36 and seed % 2 and (streams := [each for each in net.streams if each.open]):
            rng.choice(streams).cut()
        elif net.streams:
            rng.choice(net.streams).step()
    net.run(1)
    net.run(1)
    for _, process, answered, expected in listeners:
        assert answered
        assert set(expected) <= set(process.got) or (seed % 2 and process.missed)
        for node in b"abc":
            from_node = [data for data in process.got if data[0] == node]
            assert from_node == sorted(set(from_node))


@pytest.mark.parametrize(
    "data", [b"", b"\x01", b"\x90", live_frames.encode(live_frames.MESSAGE, "a"), live_frames.encode(live_frames.WANT, 1, [2])]
)
def test_a_malformed_frame_is_refused(data):
    with pytest.raises(WireError):
        live_frames.decode(data)

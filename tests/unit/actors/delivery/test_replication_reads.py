"""Reads on the handler of a node."""

from __future__ import annotations

import threading

import pytest

from coterie import HandlerActor, HandlerFailed, InvalidRequest, NoQuorum, NotLeader, Overloaded, Read
from coterie.actors.delivery import reads
from coterie.actors.delivery.reads import KINDS, Reads
from coterie.actors.handler_messages import SetHandler
from coterie.actors.replication.messages import ReadFrom, Topology
from coterie.actors.runtime import LightFuture
from tests.support.cores.actors import actor_of
from tests.support.waiting import eventually

WAIT = 20


class Echo(HandlerActor):
    on_receive_forwards = True

    def __init__(self) -> None:
        super().__init__()
        self.batches: list[int] = []
        self.free = threading.Event()
        self.free.set()

    def on_receive(self, message):
        if hasattr(message, "reads"):
            self.batches.append(len(message.reads))
        return super().on_receive(message)

    def handle_read(self, op: str, request: bytes) -> bytes:
        self.free.wait(WAIT)
        if op == "raise":
            raise ValueError("because")
        return op.encode() + request


class Setup:
    """The reads of one node.

    The test answers for the leader and for the delivery of commands.
    """

    def __init__(self) -> None:
        self.questions: list[tuple[str, bool, LightFuture]] = []
        self.awaited: list[tuple[int, LightFuture]] = []
        self.ref = Reads.start("n1", lambda lease: self.ask("", lease), lambda leader, lease, _: self.ask(leader, lease), self.handled)
        self.handler = Echo.start()
        self.ref.tell(SetHandler(self.handler))

    def ask(self, leader: str, lease: bool) -> LightFuture:
        future = LightFuture()
        self.questions.append((leader, lease, future))
        return future

    def handled(self, commands: int) -> LightFuture:
        future = LightFuture()
        self.awaited.append((commands, future))
        return future

    def read(self, consistency, op: str = "r", timeout: float = WAIT) -> LightFuture:
        return self.ref.ask(Read(op, b"!", timeout, consistency), block=False)

    def question(self, number: int) -> LightFuture:
        return eventually(lambda: len(self.questions) > number and self.questions[number], within=WAIT)[2]


LEADS = Topology(term=2, leader_id="n1", leads=True)
FOLLOWS = Topology(term=2, leader_id="n2", grpc_addr={"n2": "127.0.0.1:1", "n3": "127.0.0.1:2"})


@pytest.fixture
def setup():
    made = Setup()
    yield made
    actor_of(made.handler).free.set()
    made.ref.stop()
    made.handler.stop()


def test_waiting_reads_share_one_request_and_one_message_to_the_handler(setup):
    setup.ref.tell(LEADS)
    first = setup.read("linearizable")
    question = setup.question(0)
    others = [setup.read("linearizable", f"r{n}") for n in range(500)]
    setup.ref.ask(Read("x", b"", None, "local"), timeout=WAIT)
    assert len(setup.questions) == 1
    question.set(ReadFrom(0, False))
    assert first.get(timeout=WAIT) == b"r!"
    setup.question(1).set(ReadFrom(0, False))
    assert [other.get(timeout=WAIT) for other in others] == [b"r%d!" % n for n in range(500)]
    assert len(setup.questions) == 2
    assert actor_of(setup.handler).batches == [1, 1, 500]


def test_follower_asks_its_leader_and_waits_for_its_own_handler(setup):
    setup.ref.tell(FOLLOWS)
    read = setup.read("lease")
    setup.question(0).set(ReadFrom(4, True))
    commands, handled = eventually(lambda: setup.awaited and setup.awaited[0], within=WAIT)
    assert (setup.questions[0][:2], commands) == (("n2", True), 4)
    assert not read.done
    handled.set(True)
    assert read.get(timeout=WAIT) == b"r!"
    again = setup.read("lease")
    setup.question(1).set(ReadFrom(4, True))
    assert again.get(timeout=WAIT) == b"r!"
    assert len(setup.awaited) == 1, "the handler is known to have applied them"


def test_lease_is_not_used_with_go_servers_in_the_quorum(setup):
    setup.ref.tell(Topology(term=2, leader_id="n1", leads=True, foreign=frozenset({"go"})))
    setup.read("lease")
    setup.question(0)
    assert setup.questions[0][:2] == ("", False)


def test_new_leader_is_asked_when_the_first_does_not_respond(setup):
    setup.ref.tell(FOLLOWS)
    read = setup.read("linearizable")
    silent = setup.question(0)
    setup.ref.tell(Topology(term=3, leader_id="n3", grpc_addr=FOLLOWS.grpc_addr))
    setup.question(1).fail(NotLeader("n2"))
    silent.set(ReadFrom(0, False))
    setup.question(2).set(ReadFrom(0, False))
    assert read.get(timeout=WAIT) == b"r!"
    assert [leader for leader, _, _ in setup.questions] == ["n2", "n3", "n3"]


def test_without_a_leader_only_local_reads_succeed(setup):
    with pytest.raises(NoQuorum, match="no leader is known"):
        setup.read("linearizable", timeout=0.2).get(timeout=WAIT)
    assert setup.read("local").get(timeout=WAIT) == b"r!"


def test_handler_that_lacks_commands_fails_the_read_with_the_reason(setup):
    setup.ref.tell(LEADS)
    read = setup.read("linearizable")
    setup.question(0).set(ReadFrom(4, False))
    eventually(lambda: setup.awaited, within=WAIT)[0][1].fail(HandlerFailed("commands are missing"))
    with pytest.raises(HandlerFailed, match="commands are missing"):
        read.get(timeout=WAIT)


def test_new_handler_must_apply_the_commands_itself(setup):
    setup.ref.tell(LEADS)
    read = setup.read("linearizable")
    setup.question(0).set(ReadFrom(4, False))
    (of_the_first,) = eventually(lambda: setup.awaited, within=WAIT)
    second = Echo.start()
    setup.ref.tell(SetHandler(second))
    of_the_first[1].set(True)
    setup.question(1).set(ReadFrom(4, False))
    eventually(lambda: len(setup.awaited) == 2, within=WAIT)
    assert not read.done, "the progress of the first handler must not count"
    setup.awaited[1][1].set(True)
    assert read.get(timeout=WAIT) == b"r!"
    assert actor_of(second).batches == [1] and actor_of(setup.handler).batches == []
    second.stop()


def test_invalid_read_is_refused_immediately(setup):
    for message, text in (
        (Read("r", b"", None, "strong"), "consistency='strong': give 'linearizable'"),
        (Read("r", b"", None, []), r"consistency=\[\]"),
        (Read(7, b"", None, "local"), "op=7"),
        (Read("r", "text", None, "local"), "data='text'"),
        (Read("r", b"", -1, "local"), "timeout=-1"),
    ):
        with pytest.raises(InvalidRequest, match=text):
            setup.ref.ask(message, timeout=WAIT)
    setup.ref.tell(SetHandler(None))
    for kind in KINDS:
        with pytest.raises(InvalidRequest, match="needs a handler on 'n1', but none is registered"):
            setup.read(kind).get(timeout=WAIT)


def test_exception_of_the_handler_fails_only_its_own_read(setup):
    answers = [setup.read("local", op) for op in ("a", "raise", "b")]
    assert (answers[0].get(timeout=WAIT), answers[2].get(timeout=WAIT)) == (b"a!", b"b!")
    with pytest.raises(HandlerFailed, match=r"handle_read\('raise'\) raised ValueError: because"):
        answers[1].get(timeout=WAIT)


def test_hanging_or_dead_handler_fails_the_read(setup):
    actor = actor_of(setup.handler)
    actor.free.clear()
    with pytest.raises(Overloaded, match="did not answer within the deadline"):
        setup.read("local", timeout=0.2).get(timeout=WAIT)
    actor.free.set()
    assert setup.read("local").get(timeout=WAIT) == b"r!"
    setup.handler.stop()
    with pytest.raises(HandlerFailed, match="is dead"):
        setup.read("local").get(timeout=WAIT)


def test_stop_answers_all_waiting_reads(setup):
    read = setup.read("linearizable")
    setup.ref.stop()
    with pytest.raises(NoQuorum, match="stopping"):
        read.get(timeout=WAIT)


def test_read_waits_for_its_commands_while_others_pass_it(setup):
    setup.ref.tell(LEADS)
    behind = setup.read("linearizable")
    setup.question(0).set(ReadFrom(7, False))
    ((commands, handled),) = eventually(lambda: setup.awaited, within=WAIT)
    assert setup.read("local").get(timeout=WAIT) == b"r!"
    passing = setup.read("lease")
    setup.question(1).set(ReadFrom(0, True))
    assert passing.get(timeout=WAIT) == b"r!"
    assert (commands, behind.done) == (7, False)
    handled.set(True)
    assert behind.get(timeout=WAIT) == b"r!"


def test_read_that_was_ready_for_the_old_handler_asks_the_leader_again(setup):
    setup.ref.tell(LEADS)
    actor_of(setup.handler).free.clear()
    setup.read("local", "blocks")
    eventually(lambda: actor_of(setup.handler).batches, within=WAIT)
    ready, local = setup.read("linearizable"), setup.read("local")
    setup.question(0).set(ReadFrom(0, False))
    eventually(lambda: actor_of(setup.ref).counters["by round"], within=WAIT)
    second = Echo.start()
    setup.ref.tell(SetHandler(second))
    actor_of(setup.handler).free.set()
    assert local.get(timeout=WAIT) == b"r!"
    assert not ready.done
    setup.question(1).set(ReadFrom(0, False))
    assert ready.get(timeout=WAIT) == b"r!"
    second.stop()


def test_every_read_ends_at_its_deadline_with_a_definite_error(setup):
    setup.ref.tell(LEADS)
    actor_of(setup.handler).free.clear()
    at_handler = setup.read("local", timeout=1)
    eventually(lambda: actor_of(setup.handler).batches, within=WAIT)
    ready, behind = setup.read("local", timeout=0.1), setup.read("lease", timeout=2)
    setup.question(0).set(ReadFrom(3, True))
    of_leader = setup.read("linearizable", timeout=0.1)
    setup.question(1)
    unasked = setup.read("linearizable", timeout=0.1)
    for read, kind, text in (
        (unasked, Overloaded, "did not confirm"),
        (of_leader, Overloaded, "did not confirm"),
        (behind, Overloaded, "handler did not apply command 3"),
        (ready, Overloaded, "did not answer"),
        (at_handler, Overloaded, "did not answer"),
    ):
        with pytest.raises(kind, match=text):
            read.get(timeout=WAIT)
    eventually(lambda: actor_of(setup.ref).counters["not answered"] == 5, within=WAIT)


def test_too_many_waiting_reads_are_refused(monkeypatch):
    monkeypatch.setattr(reads, "MAX_WAITING", 2)
    setup = Setup()
    waiting = [setup.read("linearizable"), setup.read("lease")]
    with pytest.raises(Overloaded, match="reads wait on this node: 2 with"):
        setup.read("local").get(timeout=WAIT)
    setup.ref.stop()
    setup.handler.stop()
    assert [type(read.error) for read in waiting] == [NoQuorum, NoQuorum]

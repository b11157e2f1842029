"""A connection's reader handles lone requests for the shared state itself."""

from __future__ import annotations

import socket
import threading
from types import SimpleNamespace

import pytest

from coterie.actors.runtime import LATER, Actor, LightFuture
from coterie.node.ipc.connection import Connection
from coterie.node.ipc.messages import StartTracing
from coterie.node.process.service_process import ServiceProcess
from coterie.proto.packing import pack
from coterie.state.messages import STATE_COMMANDS, StateRead
from tests.support.waiting import eventually


class State(Actor):
    """Stands for the shared state on a disk that hangs until `disk` is set."""

    def __init__(self) -> None:
        super().__init__("n1")
        self.disk, self.hangs = threading.Event(), threading.Event()
        self.threads: list[str] = []
        self.replies: list[LightFuture] = []

    def on_receive(self, message):
        self.threads.append(threading.current_thread().name)
        self.replies.append(self.reply_to)
        return LATER

    def flush(self) -> None:
        if not self.may_block:
            self.finish_later()
        elif self.replies:
            self.hangs.set()
            self.disk.wait()
            while self.replies:
                self.replies.pop().set(b"done")


@pytest.fixture
def served():
    """A connection to a node, and the state of that node."""
    state, (near, far) = State.start(), socket.socketpair()
    actor = state.actor
    eventually(lambda: actor._actor_started and not actor._actor_turn.locked())
    server = SimpleNamespace(actor=None, send=lambda message: None)
    ServiceProcess(far, "reader", SimpleNamespace(publisher=None, state=state), server).connection.start()
    connection = Connection(near, "process", lambda message, reply: None, lambda *_: None)
    connection.start()
    yield connection, actor
    actor.disk.set()
    connection.close()
    state.stop()


def ask(connection, message):
    connection.ask(message, answer := LightFuture(), at_once=True)
    return answer


@pytest.mark.parametrize(
    "message", [*(kind("op", b"") for kind in STATE_COMMANDS), StateRead("key", pack(()))], ids=lambda each: type(each).__name__
)
def test_hung_disk_does_not_block_the_other_requests_of_a_connection(served, message):
    connection, state = served
    answer = ask(connection, message)
    assert state.hangs.wait(10)
    assert state.threads == ["reader"]
    second = ask(connection, message)
    assert ask(connection, StartTracing()).get(timeout=10) is True
    assert not answer.done
    state.disk.set()
    assert answer.get(timeout=10) == second.get(timeout=10) == b"done"


def test_local_read_of_a_table_goes_straight_to_the_thread_that_may_block(served):
    connection, state = served
    state.disk.set()
    assert ask(connection, StateRead("key", pack(()), consistency="local")).get(timeout=10) == b"done"
    assert state.threads == ["n1/actor"]


def test_waiting_reads_get_their_own_answers_in_any_order():
    near, far = socket.socketpair()
    waiting = {}
    node = Connection(far, "node", lambda read, reply: waiting.update({read.data: reply}) or LATER, lambda *_: None)
    process = Connection(near, "process", lambda message, reply: None, lambda *_: None)
    node.start()
    process.start()
    try:
        answers = {pack(number): ask(process, StateRead("mail", pack(number))) for number in range(300)}
        eventually(lambda: len(waiting) == 300)
        last = ask(process, StateRead("mail", b"alone"))
        eventually(lambda: b"alone" in waiting)
        expected = {data: data * (1 << 20 if number % 100 == 0 else 1) for number, data in enumerate(answers)}  # some fill the socket
        for data in reversed(answers):
            waiting[data].set(expected[data])
        assert {data: answer.get(timeout=10) for data, answer in answers.items()} == expected
        assert not last.done
    finally:
        process.close()

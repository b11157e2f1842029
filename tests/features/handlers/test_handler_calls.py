"""When nodes call the application's handler.

Writes only on the leader, and nothing twice after a second registration.
"""

from __future__ import annotations

import threading
import time
from typing import Any

from coterie import HandlerActor
from coterie.actors.messages import RegisterHandler
from coterie.testing import LocalCluster

TIMEOUT = 60.0
RETRY = 0.2  # seconds


class Ledger:
    """The calls of all handlers in a cluster, in order.

    A handler that gets a record with its own name waits for `gate`.
    """

    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []
        self.busy, self.gate = threading.Event(), threading.Event()


def handler_class(ledger: Ledger) -> type[HandlerActor]:
    class Store(HandlerActor):
        name = ""

        def handle_sync(self, topic: str, data: bytes) -> None:
            if data == self.name.encode():
                ledger.busy.set()
                ledger.gate.wait(TIMEOUT)

        def handle_write(self, op: str, request: bytes, term: int = 0) -> bytes:
            ledger.calls.append((self.name, request, term))
            return self.name.encode()

        def handle_read(self, op: str, request: bytes) -> bytes:
            return self.name.encode()

        def on_message(self, message: Any) -> Any:
            self.name = message
            return True

    return Store


def in_background(work: Any) -> Any:
    """Run `work` in a thread and return a function that waits for its result."""
    results: list[Any] = []
    thread = threading.Thread(target=lambda: results.append(work()))
    thread.start()

    def result() -> Any:
        thread.join(TIMEOUT)
        return results[0]

    return result


def test_a_queued_write_runs_on_the_new_leader_after_a_transfer() -> None:
    ledger = Ledger()
    with LocalCluster(handler=handler_class(ledger)) as cluster:
        for name, node in cluster.nodes.items():
            node.handler.ask(name)
        old = cluster.leader
        successor = cluster.followers[0]
        assert old.write("k", b"first") == old.name.encode()
        cluster.publish("t", old.name.encode())
        assert ledger.busy.wait(TIMEOUT)
        waiting = old.handler.actor_inbox
        write = in_background(lambda: old.write("k", b"waited", timeout=TIMEOUT))
        read = in_background(lambda: cluster.followers[1].read("k", b"", timeout=TIMEOUT))
        cluster.wait_until(lambda: waiting.qsize() >= 2, TIMEOUT, "write and read in the inbox of the busy handler")
        old.transfer(successor.name)
        assert cluster.followers[0].write("k", b"later", timeout=TIMEOUT) == successor.name.encode()
        ledger.gate.set()
        assert (write(), read()) == (successor.name.encode(), successor.name.encode())
    assert [call[:2] for call in ledger.calls] == [(old.name, b"first"), (successor.name, b"later"), (successor.name, b"waited")]
    terms = [term for _, _, term in ledger.calls]
    assert 0 < terms[0] < terms[1] == terms[2], "the fencing token only grows"


class Slow(HandlerActor):
    """Takes four times `RETRY` for each record; its commands wait for the gate."""

    def __init__(self) -> None:
        super().__init__()
        self.records: list[int] = []
        self.commands: list[int] = []
        self.busy, self.gate = threading.Event(), threading.Event()

    def handle_sync(self, topic: str, data: bytes, record: Any = None) -> None:
        self.records.append(record.seq)
        self.busy.set()
        time.sleep(4 * RETRY)

    def handle_apply(self, index: int, op: str, data: bytes) -> bytes:
        self.commands.append(index)
        self.busy.set()
        self.gate.wait(TIMEOUT)
        return data

    def on_message(self, message: Any) -> Any:
        return list(self.records)


def test_registering_a_handler_again_delivers_no_record_twice() -> None:
    with LocalCluster(1, handler=Slow, repl_retry=RETRY) as cluster:
        node = cluster["n1"]
        handler = node.handler._actor_weakref()
        cluster.publish("t", b"1")
        assert handler.busy.wait(TIMEOUT)
        assert node.ref.ask(RegisterHandler(node.handler)) is True
        cluster.publish("t", b"2")
        cluster.wait_delivered("t", b"2")
        assert node.handler.ask("records") == [1, 2]


def test_registering_a_handler_again_keeps_the_result_of_its_running_command() -> None:
    with LocalCluster(1, handler=Slow) as cluster:
        node = cluster["n1"]
        handler = node.handler._actor_weakref()
        applied = in_background(lambda: node.apply("x", b"result", timeout=TIMEOUT))
        assert handler.busy.wait(TIMEOUT)
        assert node.ref.ask(RegisterHandler(node.handler)) is True
        handler.gate.set()
        assert applied().result == b"result"
        assert handler.commands == [1]


def test_the_parameter_for_the_data_may_have_the_name_record() -> None:
    got: list[object] = []

    class Orders:
        def handle_sync(self, topic: str, record: bytes) -> None:
            got.append(record)

    with LocalCluster(1, handler=Orders) as cluster:
        cluster.publish("orders", b"42")
        cluster.wait_delivered("orders", b"42")
    assert got == [b"42"]

"""How a node passes tasks to a worker that answers only some of its messages."""

import attrs
import pytest

from coterie.actors.runtime import LightFuture
from coterie.node.ipc.messages import CallWatch, CloseWatch
from coterie.sdk.link.receivers import Watches
from coterie.state.messages import StopWatch, WatchOwned
from coterie.state.tasks.commands import Enqueue, SetTaskPolicy, Work, decode_tasks
from coterie.state.watches import MAX_TOLD, TOLD_BYTES
from tests.support.cores.state_cores import Driven


class Worker:
    """The receiver in a process. `replies` has the future of each message."""

    def __init__(self):
        self.seen, self.replies = [], []

    def ask_for(self, message, reply):
        self.seen.append((message.snapshot, [task.id for task in decode_tasks(message.tasks)]))
        self.replies.append(reply)

    def is_alive(self):
        return True


class Proxy:
    """The node's end of one watch."""

    def __init__(self, watches, number):
        self._watches, self._number = watches, number

    def ask(self, message, block=False):
        self._watches.call(CallWatch(self._number, message), reply := LightFuture())
        return reply

    tell = ask

    def is_alive(self):
        return True


class Wire:
    """Connects the watches of a link to a node. An `earlier` link sends no `reopens`."""

    def __init__(self, earlier=False):
        self.node, self.worker, self.watches = Driven(), Worker(), Watches(lambda: self)
        self._earlier, self._proxies = earlier, {}
        self.node.apply(SetTaskPolicy())
        self.node.apply(Work("mail", "n1", "p", 100, 60.0, function="shop.mail"))
        self.watches.update(WatchOwned("p", self.worker, "task"))
        self.node.run(1.0)
        assert self.worker.seen == [(True, [])]
        self.worker.replies.pop().set()
        self.worker.seen.clear()

    def ask(self, message, answer):
        if isinstance(message, CloseWatch):
            self.node.ask(StopWatch(self._proxies.pop(message.number, None)))
            return
        proxy = self._proxies[message.number] = Proxy(self.watches, message.number)
        self.node.ask(attrs.evolve(message.request, ref=proxy, reopens=message.request.reopens and not self._earlier))

    def enqueue(self, *ids, data=b""):
        for each in ids:
            self.node.apply(Enqueue(each, "mail", data))


@pytest.mark.parametrize(("earlier", "size", "unanswered"), [(False, 0, MAX_TOLD + 1), (False, TOLD_BYTES, 1), (True, 0, 1)])
def test_worker_that_does_not_answer_gets_a_bounded_number_of_messages(earlier, size, unanswered):
    wire, ids = Wire(earlier), [f"t{number}" for number in range(40)]
    wire.enqueue(*ids, data=bytes(size))
    assert wire.worker.seen == [(False, [each]) for each in ids[:unanswered]]
    wire.worker.replies[-1].set()
    wire.node.settle()
    assert wire.worker.seen[unanswered:] == [(False, ids[unanswered:])]


def test_worker_that_fails_gets_its_tasks_again_although_the_node_waits_for_no_answer():
    wire = Wire()
    wire.enqueue("a", "b")
    wire.worker.replies[0].fail(RuntimeError("a fault"))
    assert wire.worker.seen == [(False, ["a"]), (False, ["b"]), (True, ["a", "b"])]

    wire.worker.replies[-1].fail(RuntimeError("a fault"))
    wire.node.settle()
    assert len(wire.worker.seen) == 3, "the node pauses after a snapshot has failed"
    wire.node.run(5.0)
    assert wire.worker.seen[3:] == [(True, ["a", "b"])]


def test_failure_does_not_reopen_a_watch_that_has_stopped():
    wire = Wire()
    wire.enqueue("a")
    wire.watches.update(StopWatch(wire.worker))
    wire.worker.replies[0].fail(RuntimeError("a fault"))
    assert not wire._proxies

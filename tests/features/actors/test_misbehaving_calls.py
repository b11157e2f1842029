"""Calls that hang, or that raise what usually ends a coroutine."""

import threading

import pytest

from coterie import AsyncClusterActor, ClusterActor, HandlerFailed
from coterie.state.durable.commands import ChangeKey
from coterie.state.messages import request
from tests.support.actors import letters
from tests.support.waiting import TIMEOUT


class Quitter(ClusterActor[int]):
    def quit(self) -> None:
        raise GeneratorExit


class AsyncQuitter(AsyncClusterActor[int]):
    async def quit(self) -> None:
        raise GeneratorExit


@pytest.mark.parametrize("cls", [Quitter, AsyncQuitter])
@pytest.mark.parametrize("key", [None, "ada"])
def test_a_generator_exit_fails_its_message_like_any_error(cluster, run, cls, key):
    name = f"{cls.__name__}-{key}"
    run(cls, name, strict=False, **({"each": "key"} if key else {}))
    address = cluster.actor_named(name, cls, key=key)
    address.tell(cls.quit)
    with pytest.raises(HandlerFailed, match="GeneratorExit"):
        address.ask(cls.quit)
    assert [letter.attempts for letter in letters(cluster, name)] == [3]


class Gate:
    def __init__(self):
        self.entered = threading.Event()
        self.open = threading.Event()
        self.stopped = threading.Event()


class Sleeper(ClusterActor[int]):
    """Only the first call of `hang` does, and only with a gate."""

    def __init__(self, gate=None):
        super().__init__()
        self.gate = gate
        self._has_hung = False

    def hang(self) -> int:
        self.state += 1
        if self.gate is not None and not self.gate.entered.is_set():
            self._has_hung = True
            self.state += 100
            self.gate.entered.set()
            self.gate.open.wait(3 * TIMEOUT)
        return self.state

    def has_gate(self) -> bool:
        return self.gate is not None

    def on_stop(self):
        if self._has_hung:
            self.gate.stopped.set()


@pytest.fixture
def gate(run):
    gate = Gate()
    yield gate
    gate.open.set()


def test_a_deleted_key_does_not_wait_for_its_hung_call(cluster, run, gate):
    run(Sleeper, "freed", each="key", args=(gate,), concurrency=2)
    sleeper = cluster.actor_named("freed", Sleeper, key="ada")
    answer = sleeper.submit(Sleeper.hang)
    assert gate.entered.wait(TIMEOUT)
    cluster.ref.ask(request(ChangeKey("freed", "ada")))
    assert answer.get() == 1
    assert not gate.stopped.is_set()
    gate.open.set()
    assert gate.stopped.wait(TIMEOUT)
    assert sleeper.ask(Sleeper.hang) == 2


def test_keys_avoid_a_process_whose_only_thread_hangs_for_a_deleted_key(cluster, run, gate):
    run(Sleeper, "avoided", each="key", args=(gate,), concurrency=1)
    cluster.actor_named("avoided", Sleeper, key="ada").tell(Sleeper.hang)
    assert gate.entered.wait(TIMEOUT)
    other = run(Sleeper, "avoided", each="key")
    cluster.ref.ask(request(ChangeKey("avoided", "ada")))
    assert not any(cluster.actor_named("avoided", Sleeper, key=key).ask(Sleeper.has_gate) for key in range(20))
    other.stop()
    gate.open.set()
    assert cluster.actor_named("avoided", Sleeper, key="ada").ask(Sleeper.has_gate)

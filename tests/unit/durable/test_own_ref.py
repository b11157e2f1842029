"""A named actor can't wait for itself, and a mapped future runs its function once."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pykka
import pytest

from coterie import AsyncClusterActor, ClusterActor, Deadlock
from coterie.actors.runtime import LightFuture
from coterie.testing import LocalActor

WAITS = {
    "ask": lambda ref: ref.ask("hello", timeout=5),
    "stop": lambda ref: ref.stop(timeout=5),
    "proxy": lambda ref: ref.proxy().count().get(timeout=5),
    "mapped": lambda ref: ref.ask("hello", block=False).map(str).get(timeout=5),
}


@pytest.mark.parametrize("base", [ClusterActor[int], AsyncClusterActor[int], pykka.ThreadingActor])
@pytest.mark.parametrize("how", WAITS)
def test_an_actor_that_waits_for_itself_gets_deadlock(base, how):
    class Import(base):
        def finish(self) -> None:
            WAITS[how](self.actor_ref)

        def count(self) -> int:
            return 1

    with LocalActor(Import) as local, pytest.raises(Deadlock, match="Import waits for its own actor_ref"):
        local.ask(Import.finish)


def test_an_actor_may_ask_itself_without_waiting():
    class Import(ClusterActor[int]):
        def begin(self) -> None:
            with pytest.raises(pykka.Timeout):
                self.actor_ref.proxy().count().get(timeout=0)

        def count(self) -> None:
            self.state += 1

    with LocalActor(Import) as local:
        local.ask(Import.begin)
        local.run_inbox()
        assert local.state == 1


def test_a_mapped_future_runs_its_function_once_for_all_threads():
    inside, may_return = threading.Event(), threading.Event()
    calls = []

    def convert(value):
        calls.append(value)
        if len(calls) == 1:
            inside.set()
            may_return.wait(60)
        return value + 1

    future = LightFuture()
    future.set(1)
    mapped = future.map(convert)
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(mapped.get)
        assert inside.wait(60)
        try:
            with pytest.raises(pykka.Timeout):
                mapped.get(timeout=0)
        finally:
            may_return.set()
    assert (first.result(), mapped.get(), calls) == (2, 2, [1])

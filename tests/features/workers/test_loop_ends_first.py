"""An event loop that ends just before a call begins leaves no warning, and the call runs once elsewhere."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import threading

import django.conf  # noqa: F401 - with Django, a second coroutine surrounds that of the function
import pytest

from coterie import Cluster
from coterie.sdk.calls.coroutines import Running
from coterie.testing import in_memory
from tests.support.waiting import eventually


class Loop(asyncio.SelectorEventLoop):
    def __init__(self):
        super().__init__()
        self.has_call = threading.Event()

    def call_soon_threadsafe(self, callback, *args, **options):
        handle = super().call_soon_threadsafe(callback, *args, **options)
        if isinstance(getattr(callback, "__self__", None), Running):
            self.has_call.set()
        return handle


@pytest.mark.parametrize("afterwards", ["closed", "stopped", "resumed"])
@pytest.mark.parametrize("passes", [0, 1])  # The first pass of the loop creates the call's asyncio task, and the second would begin it.
@pytest.mark.parametrize("kind", ["topic", "task"])
def test_a_call_whose_event_loop_ends_before_its_first_step_runs_once_without_a_warning(kind, passes, afterwards, recwarn, caplog):
    loops = run_until_repeated(kind, passes, afterwards)
    gc.collect()
    assert loops == ["another"]
    assert [str(warning.message) for warning in recwarn] == []
    assert [record.getMessage() for record in caplog.records if record.name == "asyncio"] == []


def run_until_repeated(kind, passes, afterwards):
    """Return the loop of each call. No object of the cluster outlives this function."""
    cluster, loops = Cluster(node_id="n1", repl_retry=0.05), []

    async def work(data: bytes) -> None:
        loops.append("first" if isinstance(asyncio.get_running_loop(), Loop) else "another")

    registered = cluster.task(retries=0)(work) if kind == "task" else cluster.on("t")(work)

    def main():
        cluster.start()
        registered.enqueue(b"x") if kind == "task" else cluster.publish("t", b"x")
        assert loop.has_call.wait(30)
        loop.call_soon(loop.stop) if passes else loop.stop()

    with in_memory(cluster), contextlib.closing(Loop()) as loop:
        loop.call_soon(main)
        loop.run_forever()
        if afterwards == "closed":
            loop.close()
        with cluster:
            eventually(lambda: loops)
            if afterwards == "resumed":
                loop.run_until_complete(asyncio.sleep(0.01))
    return loops

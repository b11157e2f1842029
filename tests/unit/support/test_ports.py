"""The ports that tests reserve."""

import threading
from concurrent.futures import ThreadPoolExecutor, wait

from tests.support import ports


def test_a_thread_waits_while_another_searches_for_ports(monkeypatch) -> None:
    reserved = [ports.free_port(), ports.free_port()]
    fresh, searches, goes_on = ports._Ports(), threading.Event(), threading.Event()

    def block() -> list[int]:
        searches.set()
        assert goes_on.wait(60)
        return reserved

    monkeypatch.setattr(fresh, "_block", block)
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(fresh.pair)
        assert searches.wait(60)
        second = pool.submit(fresh.pair)
        wait([second], timeout=0.2)  # It would fail at once if it didn't wait.
        goes_on.set()
        assert [first.result(), second.result()] == reserved

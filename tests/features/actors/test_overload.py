"""An actor that can't answer in time refuses asks, and answers again afterwards."""

from __future__ import annotations

import threading
from contextlib import ExitStack

import pytest

from coterie import Cluster, ClusterActor, Config, DeadlineExceeded, Overloaded
from coterie.testing import LocalCluster
from coterie.transport.tokens import new_token
from tests.support.waiting import TIMEOUT, eventually


@pytest.mark.parametrize(("each", "is_remote"), [("cluster", False), ("key", False), ("key", True)])
def test_refused_asks_have_no_effect_and_accepted_ones_have_one(each: str, is_remote: bool) -> None:
    calm = threading.Event()
    ran: list[int] = []

    class Price(ClusterActor[None]):
        def quote(self, number: int) -> None:
            calm.wait(0.1)
            ran.append(number)

    secret = new_token()
    with LocalCluster(1, client_addr="127.0.0.1:0", secret=secret) as cluster, ExitStack() as stack:
        node = cluster["n1"]
        port = int(node.ref.addresses()["client"].rpartition(":")[2]) - 4  # `hosts` names the first port of a node
        caller = stack.enter_context(Cluster(Config(hosts=f"127.0.0.1:{port}", secret=secret))) if is_remote else node
        node.register(Price, name="price", **({"each": "key", "concurrency": 2} if each == "key" else {}))

        def price(number: int):
            return caller.actor_named("price", Price, **({"key": number} if each == "key" else {}))

        price(0).ask(Price.quote, -1)
        futures = []
        while not any(isinstance(future.error, Overloaded) for future in futures):
            assert len(futures) < 50 * TIMEOUT
            futures.append(price(len(futures)).using(timeout=1).submit(Price.quote, len(futures)))
            calm.wait(0.02)  # the pace of the callers
        price(0).tell(Price.quote, -2)
        calm.set()
        eventually(lambda: all(future.done for future in futures), "each ask has an outcome")
        assert {type(future.error) for future in futures} <= {type(None), DeadlineExceeded, Overloaded}
        accepted = [number for number, future in enumerate(futures) if not isinstance(future.error, Overloaded)]
        eventually(lambda: sorted(ran) == [-2, -1, *accepted], "exactly the accepted messages have run")
        price(0).ask(Price.quote, -3)

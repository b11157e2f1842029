"""A process dies while one of its coroutines waits for another actor."""

import pytest

from coterie import Cluster
from tests.support.processes.scripts import run_script

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, os, sys
from coterie import AsyncClusterActor, Cluster

directory, each, culprit = sys.argv[1:]
addresses = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
cluster = Cluster(node_id="n1", bootstrap=True, data_dir=directory, request_timeout=100, **addresses)

def address(node, cls):
    return node.actor_named(cls.__name__, cls, key="k" if each == "key" else None)

async def crash_unless_done(task):
    await asyncio.sleep(0.5)
    if not task.done():
        os._exit(9)

def crash_six_times():
    with open(f"{directory}-crashes", "a") as crashes:
        if crashes.tell() < 6:
            os.write(crashes.fileno(), b".")
            os._exit(9)

@cluster.actor(name="Cart", each=each)
class Cart(AsyncClusterActor[list[str]]):
    async def buy(self) -> None:
        taking = asyncio.ensure_future(address(self.node, Stock).ask(Stock.take))
        other = crash_unless_done(taking) if culprit == "caller" else address(self.node, Price).ask(Price.get)
        outcomes = await asyncio.gather(taking, other, return_exceptions=True)
        self.state += [type(outcome).__name__ for outcome in outcomes]

    async def outcomes(self) -> list[str]:
        return self.state

@cluster.actor(name="Price", each=each)
class Price(AsyncClusterActor[None]):
    async def get(self) -> int:
        return 1

@cluster.actor(name="Stock", each=each)
class Stock(AsyncClusterActor[int]):
    async def on_start(self) -> None:
        if each == "cluster":
            await asyncio.sleep(0.2)  # a slow start lets the caller go first

    async def take(self) -> None:
        await asyncio.sleep(2.5)
        if culprit == "callee":
            await address(self.node, Price).ask(Price.get)
            crash_six_times()
        self.state += 1

    async def count(self) -> int:
        return self.state

with cluster:
    cart = address(cluster, Cart)
    cart.using(message_id="once").tell(Cart.buy)
    print(cart.ask(Cart.outcomes), address(cluster, Stock).ask(Stock.count))
"""


@pytest.fixture
def cluster(tmp_path):
    addresses = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    with Cluster(node_id="n1", bootstrap=True, data_dir=tmp_path, request_timeout=100, **addresses) as cluster:
        yield cluster


def output_of_survivor(*arguments):
    runs = (run_script(PROGRAM, *map(str, arguments), timeout=120) for _ in range(20))
    done = next(done for done in runs if done.returncode != 9)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.parametrize("each", ["cluster", "key"])
def test_a_caller_that_kills_its_process_beside_an_ask_does_not_fail_its_callee(cluster, tmp_path, each):
    assert output_of_survivor(tmp_path, each, "caller") == "['NoneType', 'NoneType'] 1"
    assert not cluster.dead_letters().letters


@pytest.mark.parametrize("each", ["cluster", "key"])
def test_a_caller_with_one_of_two_answers_does_not_hold_up_its_deadly_callee(cluster, tmp_path, each):
    assert output_of_survivor(tmp_path, each, "callee") == "['NoneType', 'int'] 1"
    assert not cluster.dead_letters().letters

"""A worker stores the deletion of rows although the disks are full, but no new rows."""

from types import SimpleNamespace

import msgspec
import pytest

from coterie import DiskFull
from coterie.actors.runtime import LightFuture
from coterie.durable.turns.batching import Effects
from coterie.durable.turns.key_worker import KeyWorker, Terms
from coterie.durable.turns.surroundings import Surroundings
from coterie.sdk.holder import HolderPorts
from coterie.state.durable.messages import KEYS
from coterie.state.durable.row_values import RowChanges
from coterie.state.durable.user_rows import number_id
from coterie.state.messages import DeliveryRules, StateRead
from coterie.state.tables import pack
from tests.support.cores.keys import Replica

COUNT = 2000  # their ids alone exceed the overdraft


def changes(first: int, data: bytes | None, count: int = COUNT, clears: bool = False) -> tuple[RowChanges]:
    return (RowChanges("orders", False, dict.fromkeys(map(number_id, range(first, first + count)), data), 2 * COUNT, clears),)


@pytest.mark.parametrize(
    ("effects", "left"),
    [
        pytest.param(Effects(rows=changes(1, None)), 0, id="delete"),
        pytest.param(Effects(rows=changes(1, bytes(100_000), count=1, clears=True)), 1, id="clear, and put a summary"),
        pytest.param(Effects(deletes=True), 0, id="delete the key"),
        pytest.param(Effects(rows=changes(COUNT + 1, b"1")), COUNT, id="append"),
    ],
)
def test_a_call_is_stored_only_if_it_frees_space(effects, left):
    carts = Replica()
    carts.join("w")
    carts.send("ada", "ada")
    carts.handle("ada", state=b"1", rows=changes(1, b"1"))
    pages = [pack((list(carts.held("w").values()), 8, False))]

    def ask(request):
        answer = LightFuture()
        if isinstance(request, StateRead):
            if pages:
                answer.set(pages.pop())
        elif request.frees:
            (command,) = msgspec.msgpack.decode(request.data)
            answer.set(SimpleNamespace(result=carts.state.apply(carts.state.index + 1, *command)))
        else:
            answer.fail(DiskFull("the disks are full"))
        return answer

    now = 0.0
    ports = HolderPorts(lambda: now, ask, lambda answer, then: answer.on_done(lambda: then(answer)))
    around = Surroundings("cart", "n1", DeliveryRules(), ports)
    worker = KeyWorker(around, Terms(KEYS + "w", carts.state.locks.holder(KEYS + "w").token, 1), lambda *_: False, lambda _: None)
    worker.flush()
    turn = worker.take()
    turn.take()
    turn.succeeded(effects)
    worker.done(turn)
    for _ in range(5):
        now += 10
        worker.flush()

    assert carts.keys.rows.counters.row_count == left
    assert len(carts.waiting("ada")) == (left == COUNT)

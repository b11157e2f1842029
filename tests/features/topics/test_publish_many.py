"""`publish_many` on real nodes, sync and async.

Each call stays together, at the same place on every node.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pydantic
import pytest

from coterie import AsyncCluster, Cluster, Config, HandlerActor, InvalidRequest, PublishMany
from coterie.testing import LocalCluster, in_memory
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")

ANYWHERE = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")


def test_records_of_one_publish_many_call_stay_together_on_every_node() -> None:
    with LocalCluster() as cluster:
        calls = [(node, [f"{node.name}-{call}-{n}".encode() for n in range(40)]) for call in range(20) for node in cluster.nodes.values()]
        futures = [node.ref.ask(PublishMany("t", data), block=False) for node, data in calls]
        places = {future.get(timeout=60).first_seq: data for future, (_, data) in zip(futures, calls, strict=True)}
        assert sorted(places) == list(range(1, 40 * len(calls), 40))
        cluster.publish("t", b"last")
        cluster.wait_delivered("t", b"last")
        expected = [record for first in sorted(places) for record in places[first]]
        assert cluster.delivered("t") == {name: [*expected, b"last"] for name in cluster.nodes}


def test_async_publish_many_keeps_its_records_across_a_restart(tmp_path: Path) -> None:
    class Recording(HandlerActor):
        def __init__(self) -> None:
            super().__init__()
            self.had: list[tuple[int, bytes]] = []

        def handle_sync(self, topic: str, data: bytes, record: object = None) -> None:
            self.had.append((record.seq, data))  # type: ignore[attr-defined]

    handler = Recording.start()
    recorder = handler._actor_weakref()
    assert recorder is not None

    async def run(registered: bool) -> list[int]:
        config = Config(node_id="n1", bootstrap=True, data_dir=tmp_path, **ANYWHERE)
        async with AsyncCluster(config, handler if registered else None) as cluster:
            first = await cluster.publish_many("t", [b"a", b"b"])
            last = await cluster.publish("t", b"c")
            if registered:
                await asyncio.to_thread(eventually, lambda: len(recorder.had) == 6, "the handler has received all records", within=60)
            return [first.first_seq, first.last_seq, last.seq]

    try:
        assert asyncio.run(run(False)) == [1, 2, 3]
        assert asyncio.run(run(True)) == [4, 5, 6]
        assert recorder.had == [(1, b"a"), (2, b"b"), (3, b"c"), (4, b"a"), (5, b"b"), (6, b"c")]
    finally:
        handler.stop()


class Order(pydantic.BaseModel):
    number: int


def test_publish_many_does_not_split_a_single_record_into_several() -> None:
    cluster = Cluster(node_id="n1")
    with in_memory(cluster), cluster:
        for single in (b"42", bytearray(b"42"), "42", {"order": 42}, Order(number=42), 42):
            with pytest.raises(InvalidRequest, match="give a list of records"):
                cluster.publish_many("t", single)  # type: ignore[arg-type]
        assert cluster.publish_many("t", (Order(number=number) for number in (1, 2))).first_seq == 1  # type: ignore[arg-type]

"""A published value carries its class, and applications don't see that."""

from __future__ import annotations

import asyncio
import collections
import enum
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any, Generic, TypedDict, TypeVar

import pydantic
import pytest

from coterie import AsyncCluster, Cluster, HandlerActor, Publish, Record, RejectRecord
from coterie.actors.handler import Deliver
from coterie.actors.service.payloads import class_name
from coterie.proto.record_batch import CLASS_HEADER, ORDER_HEADER, content_of
from tests.product.services import ANY
from tests.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")
T = TypeVar("T")
SETTINGS: dict[str, Any] = {"node_id": "n1", "bootstrap": True, "raft_addr": ANY, "mem_bind": ANY, "mgmt_addr": ANY, "max_payload": 1024}


@dataclass
class Note:
    text: str = ""


class Box(pydantic.BaseModel, Generic[T]):
    item: T


class Row(TypedDict):
    text: str


class Watcher(HandlerActor):
    def __init__(self) -> None:
        super().__init__()
        self.classes: list[str] = []
        self.headers: list[dict[str, str] | None] = []

    def on_receive(self, message: Any) -> Any:
        result = super().on_receive(message)
        if isinstance(message, Deliver) and message.topic == "t":
            records = [record for batch in message.batches() for record in batch.records]
            self.classes += [(content_of(record)[1] or {}).get(CLASS_HEADER, "") for record in records[: result.count]]
        return result

    def handle_sync(self, topic: str, data: bytes, record: Record) -> None:  # type: ignore[override]
        self.headers.append(record.headers)


@pytest.fixture
def watched(directory: Path) -> Iterator[tuple[Cluster, Watcher]]:
    ref = Watcher.start()
    with Cluster(data_dir=directory, handler=ref, **SETTINGS) as cluster:
        yield cluster, ref.actor
    ref.stop()


def test_only_classes_of_their_own_have_names() -> None:
    named = [Note, Box[int], enum.StrEnum("Size", "S"), collections.namedtuple("Pair", "a b"), uuid.UUID, Decimal]
    assert list(map(class_name, named)) == ["Note", "Box", "Size", "Pair", "UUID", "Decimal"]
    assert set(map(class_name, [bytes, bool, type(None), dict, collections.OrderedDict, Row, type("Safe", (str,), {})])) == {""}


def test_every_way_to_publish_carries_the_class(watched: tuple[Cluster, Watcher], directory: Path) -> None:
    cluster, watcher = watched
    values, names = [Note(), b"", Box[int](item=1), {}], ["Note", "", "Box", ""]

    async def publish() -> None:
        async with AsyncCluster(data_dir=directory, **SETTINGS) as other:
            await other.publish("t", Note())
            await other.publish_many("t", [Note(), Note()], acks="all")

    for value in values * 100:
        cluster.ref.tell(Publish("t", value))
    cluster.publish_many("t", values)
    cluster.publish("t", b"", headers={CLASS_HEADER: "Note", ORDER_HEADER: "1"})
    cluster.publish("t", Note("x" * 1013))  # exactly max_payload
    asyncio.run(publish())
    assert watcher.classes == [*names * 101, "", *["Note"] * 4]
    assert watcher.headers == [None] * 409


def test_the_class_survives_a_dead_letter(watched: tuple[Cluster, Watcher]) -> None:
    cluster, watcher = watched
    headers = {str(number): "" for number in range(64)}

    @cluster.on("t")
    def refuse(data: bytes) -> None:
        raise RejectRecord("not today")

    cluster.publish("t", Note(), headers=headers, acks="all")
    (letter,) = eventually(lambda: cluster.dead_letters().letters)
    assert letter.headers == watcher.headers[0] == headers
    cluster.requeue(letter.letter)
    eventually(lambda: watcher.classes == ["Note", "Note"])

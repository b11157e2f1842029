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
from typing import Any, ClassVar, Generic, TypedDict, TypeVar

import pydantic
import pykka
import pytest

from coterie import AsyncCluster, Cluster, HandlerActor, Publish, Record, RejectRecord, UndecodablePayload
from coterie.proto.record_batch import CLASS_HEADER, ORDER_HEADER
from coterie.sdk.payloads import class_name
from tests.support.processes.services import ANY
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")
T = TypeVar("T")
SETTINGS: dict[str, Any] = {
    "node_id": "n1",
    "in_memory": True,
    "bootstrap": True,
    "raft_addr": ANY,
    "mem_bind": ANY,
    "mgmt_addr": ANY,
    "max_payload": 1024,
}


@dataclass
class Note:
    text: str = ""


class Box(pydantic.BaseModel, Generic[T]):
    item: T


class Row(TypedDict):
    text: str


@dataclass
class Memo:
    text: str = ""  # the same JSON as a Note


class Watcher:
    def __init__(self, cluster: Cluster) -> None:
        self.classes = classes = list[str]()
        self.headers: list[dict[str, str] | None] = []

        class Reader(pykka.ThreadingActor):
            def on_receive(self, message: Note | Memo | int) -> None:
                classes.append(type(message).__name__)

        @cluster.on("t", each="node", name="note_headers on t")
        def note_headers(data: bytes, record: Record) -> None:
            self.headers.append(record.headers)

        cluster.register(Reader, name="reader", topics="t")


@pytest.fixture
def watched(directory: Path) -> Iterator[tuple[Cluster, Watcher]]:
    with Cluster(data_dir=directory, **SETTINGS) as cluster:
        yield cluster, Watcher(cluster)


def test_only_classes_of_their_own_have_names() -> None:
    named = [Note, Box[int], enum.StrEnum("Size", "S"), collections.namedtuple("Pair", "a b"), uuid.UUID, Decimal]
    assert list(map(class_name, named)) == ["Note", "Box", "Size", "Pair", "UUID", "Decimal"]
    assert set(map(class_name, [bytes, bool, type(None), dict, collections.OrderedDict, Row, type("Safe", (str,), {})])) == {""}


def test_every_way_to_publish_carries_the_class(watched: tuple[Cluster, Watcher], directory: Path) -> None:
    cluster, watcher = watched
    values, names = [Note(), b"1", Memo(), 2], ["Note", "int", "Memo", "int"]

    async def publish() -> None:
        async with AsyncCluster(data_dir=directory, **SETTINGS) as other:
            await other.publish("t", Note())
            await other.publish_many("t", [Note(), Note()], acks="all")

    for value in values * 100:
        cluster.ref.tell(Publish("t", value))
    cluster.publish_many("t", values)
    cluster.publish("t", b"3", headers={CLASS_HEADER: "Note", ORDER_HEADER: "1"})
    cluster.publish("t", Note("x" * 1013))  # exactly max_payload
    asyncio.run(publish())
    eventually(lambda: len(watcher.classes) >= 409)
    assert watcher.classes == [*names * 101, "int", *["Note"] * 4]
    assert watcher.headers == [None] * 409


def test_the_class_survives_a_dead_letter(watched: tuple[Cluster, Watcher]) -> None:
    cluster, watcher = watched
    headers = {str(number): "" for number in range(64)}

    class Later(pykka.ThreadingActor):
        def on_receive(self, message: Note | Memo) -> None:
            watcher.classes.append(type(message).__name__)

    class Refuser(HandlerActor):
        def handle_sync(self, topic: str, data: bytes) -> None:
            raise RejectRecord("not today")

    refuser = Refuser.start()
    cluster.register(refuser, name="later", topics="u")
    cluster.publish("u", Memo(), headers=headers, acks="all")
    refuser.stop()
    cluster.register(Later, name="later", topics="u")
    (letter,) = eventually(lambda: cluster.dead_letters().letters)
    assert letter.headers == headers
    cluster.requeue(letter.letter)
    eventually(lambda: watcher.classes == ["Memo"])


@dataclass
class Remark:
    __former_names__: ClassVar = ("Note",)
    words: str = ""  # A Note calls this field `text`.


@dataclass
class MendedRemark:
    __former_names__: ClassVar = ("Note",)
    __former_fields__: ClassVar = {"text": "words"}
    words: str = ""


def test_a_renamed_field_stops_a_record_with_a_class_and_the_values_of_maps_and_stores(directory: Path) -> None:
    cluster = Cluster(data_dir=directory, **SETTINGS)
    seen = list[object]()
    mended = list[object]()
    cluster.on("t", each="node", name="renamed", type=Remark)(lambda data: seen.append(data))  # noqa: PLW0108
    cluster.on("t", each="node", name="mended", type=MendedRemark)(lambda data: mended.append(data))  # noqa: PLW0108
    with cluster:
        cluster.publish("t", Note("with a class"))
        cluster.publish("t", {"text": "without one"})
        eventually(lambda: seen and len(mended) == 2)
        assert seen == [Remark("")]
        assert mended == [MendedRemark("with a class"), MendedRemark("without one")]
        assert "__former_fields__ = {'text': 'words'}" in eventually(lambda: cluster.dead_letters().letters)[0].reason

        for opened in cluster.map, cluster.store:
            opened("notes", Note).put("a", Note("kept"))
            with pytest.raises(UndecodablePayload, match="__former_fields__"):
                opened("notes", Remark).get("a")
            assert opened("notes", MendedRemark).get("a") == MendedRemark("kept")

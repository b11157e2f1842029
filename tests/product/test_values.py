"""Values come back equal through maps and topics, or nothing is written."""

from __future__ import annotations

import queue
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import pydantic
import pytest

from coterie import Cluster, InvalidRequest


@dataclass
class Card:
    last: str
    kind: Literal["card"] = "card"


@dataclass
class GoldCard(Card):
    level: int = 1


@dataclass
class Invoice:
    file: Path
    kind: Literal["invoice"] = "invoice"


class Limits(pydantic.BaseModel):
    max_users: int = pydantic.Field(10, serialization_alias="maxUsers")


class Webhook(pydantic.BaseModel):
    token: pydantic.SecretStr


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    addresses = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    with Cluster(node_id="n1", bootstrap=True, data_dir=tmp_path_factory.mktemp("values"), **addresses) as cluster:
        yield cluster


def test_values_come_back_equal(cluster):
    received = queue.SimpleQueue()

    @cluster.on("payments")
    def paid(payment: Card | Invoice):
        received.put(payment)

    @cluster.on("limits")
    def limited(limits: Limits):
        received.put(limits)

    for name, kind, value in (("payments", Card | Invoice, Invoice(Path("a.pdf"))), ("limits", Limits, Limits(max_users=500))):
        cluster.publish(name, value)
        cluster.map(name, kind).put("key", value)
        assert received.get(timeout=30) == cluster.map(name, kind).get("key") == value


def test_a_refused_value_writes_nothing(cluster):
    with pytest.raises(InvalidRequest, match="map 'cards', key 'key': Card has the type GoldCard, but would come back as Card"):
        cluster.map("cards", Card).put("key", GoldCard("1"))
    assert cluster.map("cards").keys() == []
    with pytest.raises(InvalidRequest, match=r"Webhook\.token is a secret"):
        cluster.publish_many("hooks", [b"first", Webhook(token="made up")])
    assert cluster.publish("hooks", b"second").seq == 1

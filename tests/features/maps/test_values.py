"""Values come back equal through maps and topics, or nothing is written."""

from __future__ import annotations

import queue
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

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

    @cluster.on("payments", each="node", name="paid on payments")
    def paid(payment: Card | Invoice):
        received.put(payment)

    @cluster.on("limits", each="node", name="limited on limits")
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


@dataclass
class Envelope:
    body: Any


@dataclass
class Charge:
    __former_names__ = ("Envelope",)
    body: Card


@dataclass
class GoldCharge:
    __former_names__ = ("Charge",)
    body: GoldCard
    note: str = ""


def test_a_publish_is_refused_only_if_its_function_would_lose_data(cluster):
    received = queue.SimpleQueue()

    @cluster.on("charges", each="node", name="charged on charges")
    def charged(charge: Charge):
        received.put(charge)

    @cluster.on("gold.*", each="node", name="charged_gold on gold.*")
    def charged_gold(charge: GoldCharge):
        received.put(charge)

    cluster.on("raw", each="node", name="raw")(lambda data: received.put(data))  # noqa: PLW0108 - `put` has further parameters
    cluster.publish("charges", Envelope(Card("1")))
    assert received.get(timeout=30) == Charge(Card("1"))
    cluster.publish_many("gold.eu", [Charge(GoldCard("2", level=3))])
    assert received.get(timeout=30) == GoldCharge(GoldCard("2", level=3))
    for value in ([Charge(GoldCard("2", level=3))], Envelope([Charge(GoldCard("2", level=3))])):
        cluster.publish("raw", value)
        assert b'"level":3' in received.get(timeout=30)
    for topic in ("charges", "unknown"):
        with pytest.raises(InvalidRequest, match=r"Charge\.body has the type GoldCard"):
            cluster.publish(topic, Charge(GoldCard("2", level=3)))

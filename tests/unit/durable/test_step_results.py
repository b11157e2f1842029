"""The type of a step's result follows the annotation of its function in each use."""

from __future__ import annotations

import gc
import weakref
from dataclasses import dataclass
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from coterie import ClusterActor
from coterie.durable.encoding.codec import Classes
from coterie.durable.testing.local_runner import LocalRunner
from coterie.testing import LocalActor


class Bank:
    @dataclass
    class Receipt:
        cents: int

    def charge(self, cents: int) -> Receipt:
        return self.Receipt(cents)


class OtherBank(Bank):
    @dataclass
    class Receipt:
        cents: int


banks: list[weakref.ref[Bank]] = []


class Order(ClusterActor[None]):
    def place(self) -> list[str]:
        receipts = []
        for number, bank in enumerate([Bank(), Bank(), OtherBank(), Bank()]):
            banks.append(weakref.ref(bank))
            receipts.append(self.node.step(f"charge {number}", bank.charge, number))
        return [repr(each) for each in receipts]


def test_an_inherited_method_gives_the_nested_class_of_each_object_and_keeps_no_object():
    with LocalActor(Order) as order:
        receipts = order.ask(Order.place)
    assert receipts == ["Bank.Receipt(cents=0)", "Bank.Receipt(cents=1)", "OtherBank.Receipt(cents=2)", "Bank.Receipt(cents=3)"]
    gc.collect()
    assert not any(each() for each in banks)


@pytest.mark.parametrize("hint", [object, int, str, bool, None])
def test_a_result_that_skips_its_decoding_is_what_a_replay_gets(hint):
    results = Classes(hint)
    values = [0, -1, 2**53 + 1, 2**64, -(10**400), True, False, None, "", "\ufeff1", "null", "\0é😀", '{"$type": 1}']
    kept = [value for value in values if type(value) in results.unchanged]
    assert kept
    for value in kept:
        assert repr(results.decode_reply(*results.encode_result(value))) == repr(value)


def noon() -> datetime:
    return datetime(2026, 1, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))


class Zoned(ClusterActor[None]):
    def read(self) -> str:
        return str(self.node.step("time", noon).tzinfo)


@pytest.mark.parametrize("has_format_15", [False, True])
def test_a_result_keeps_its_form_without_tags_until_all_nodes_are_upgraded(has_format_15, monkeypatch):
    stored = []
    decode = Classes.decode_reply
    monkeypatch.setattr(LocalRunner, "has_format_15", has_format_15)
    monkeypatch.setattr(Classes, "decode_reply", lambda self, data, headers: stored.append(data) or decode(self, data, headers))
    with LocalActor(Zoned) as zoned:
        assert zoned.ask(Zoned.read) == "Europe/Berlin"
    assert (b"$coterie" in stored[0]) == has_format_15

"""The type of a step's result follows the annotation of its function in each use."""

from __future__ import annotations

import gc
import weakref
from dataclasses import dataclass

import pytest

from coterie import ClusterActor
from coterie.durable.encoding.codec import Classes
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

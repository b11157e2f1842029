"""The type of a step's result follows the annotation of its function in each use."""

from __future__ import annotations

import gc
import weakref
from dataclasses import dataclass

from coterie import ClusterActor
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

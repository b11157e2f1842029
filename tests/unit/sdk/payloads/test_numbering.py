"""Which changes of a type give a recorded name another number."""

import json
from dataclasses import dataclass, make_dataclass
from enum import Enum, Flag, IntEnum
from typing import Annotated, Literal, NamedTuple

import msgspec
import pydantic
import pytest

from coterie.sdk.payloads.numbering import BY_CLASS, changes_in, merged, numbering_of


def status(members, name="Status", module="shop", base=Enum):
    return base(name, members, module=module)


def place(fields):
    return NamedTuple("Place", [(name, float) for name in fields.split()])


def point(fields):
    return msgspec.defstruct("Point", [(name, int) for name in fields.split()], array_like=True)


def order(hint, field="status", name="Order"):
    return make_dataclass(name, [(field, hint)])


def places(hint, root="value", **more):
    return json.loads(numbering_of({root: hint}, **more) or "{}")


def changed(old, new, **more):
    return {change.name for change in changes_in(places(old, **more), places(new, **more))}


CONTAINERS = {
    "alone": lambda cls: cls,
    "optional": lambda cls: cls | None,
    "union": lambda cls: cls | str,
    "list": lambda cls: list[cls],
    "key": lambda cls: dict[cls, int],
    "annotated": lambda cls: Annotated[cls, []],
    "literal": lambda cls: Literal[cls.NEW],
    "field": order,
    "model": lambda cls: pydantic.create_model("Order", status=(list[cls], ...)),
}


@pytest.mark.parametrize("around", CONTAINERS.values(), ids=CONTAINERS)
def test_an_inserted_member_is_found_anywhere_in_a_type(around):
    assert changed(around(status("NEW PAID")), around(status("NEW HELD PAID"))) == {"PAID"}
    assert not changed(around(status("NEW PAID")), around(status("NEW PAID HELD")))


RENUMBERED = {
    "removed member": (status("NEW HELD PAID"), status("NEW PAID")),
    "flag": (status("NEW PAID", base=Flag), status("NEW HELD PAID", base=Flag)),
    "int enum": (status("NEW PAID", base=IntEnum), status("PAID NEW", base=IntEnum)),
    "digits from auto()": (Enum("Status", "NEW PAID", type=str), Enum("Status", "NEW HELD PAID", type=str)),
    "named tuple": (place("lat lon"), place("lon lat")),
    "struct": (point("x y"), point("z x y")),
    "moved class": (order(status("NEW PAID")), order(status("PAID NEW", "Stage", "billing"))),
    "renamed field": (order(status("NEW PAID")), order(status("PAID NEW"), "stage")),
}


@pytest.mark.parametrize(("old", "new"), RENUMBERED.values(), ids=RENUMBERED)
def test_other_numbers_are_found(old, new):
    assert changed(old, new)


HARMLESS = {
    "renamed member": (status("NEW PAID"), status("NEW SETTLED")),
    "renamed and appended fields": (place("lat lon"), place("latitude lon height")),
    "combined flag": (status({"A": 1, "B": 2, "ALL": 3}, base=Flag), status({"A": 1, "B": 2, "C": 4, "ALL": 7}, base=Flag)),
    "alias": (status({"V1": 1, "LATEST": 1}), status({"V1": 1, "V2": 2, "LATEST": 2})),
    "reordered with its values": (status({"NEW": 1, "PAID": 2}), status({"PAID": 2, "NEW": 1})),
    "another class of one name": (order(status("NEW PAID")), order(status("PAID NEW", module="billing"), name="Refund")),
}


@pytest.mark.parametrize(("old", "new"), HARMLESS.values(), ids=HARMLESS)
def test_a_harmless_deploy_and_its_rollback_pass(old, new):
    record = {}
    for code in (old, new, old, new):
        record = merged(record, places(code, BY_CLASS), pytest.fail)


def test_a_dropped_name_keeps_its_number():
    record = merged(places(status("NEW PAID")), places(status("NEW SETTLED")), pytest.fail)
    assert changes_in(record, places(status("NEW SETTLED PAID")))


@pytest.mark.parametrize("hint", [None, bytes, dict, list[int], order(status({"NEW": "new"})), order(tuple[int, int]), "Undefined"])
def test_a_type_without_numbers_has_no_numbering(hint):
    assert numbering_of({"value": hint}) == ""


def test_two_classes_of_one_name_count_by_their_fields():
    def both(first, second):
        return make_dataclass("Order", [("payment", status(first)), ("parcel", status(second))])

    assert not changed(both("NEW DONE", "DONE NEW"), both("NEW DONE LOST", "DONE NEW"))
    assert changed(both("NEW DONE", "DONE NEW"), both("NEW DONE", "NEW DONE")) == {"NEW"}


def test_the_values_of_actors_include_subclasses():
    @dataclass
    class Item:
        name: str

    gift = make_dataclass("Gift", [("status", status("NEW PAID"))], bases=(Item,))
    assert places(list[Item], subclasses=True)[f"value[]({gift.__name__}).status"] == {"NEW": 1, "PAID": 2}
    assert not places(list[Item])
    assert not places(pydantic.BaseModel, subclasses=True)

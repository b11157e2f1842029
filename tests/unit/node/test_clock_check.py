"""Which node compares the clocks, and whom it blames."""

from __future__ import annotations

import time

import pytest

from coterie.actors.errors import VersionMismatch
from coterie.actors.membership.messages import Member
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.node import clocks
from coterie.proto.formats import NEWEST_FORMAT


def member(name, reads=NEWEST_FORMAT):
    return Member(name, f"{name}:1", {"reads": str(reads)} if reads else {}, "alive")


@pytest.mark.parametrize(
    ("ahead", "expected"),
    [
        ({"a": 0, "b": 1.5, "c": -1.5}, ""),
        ({"a": 600, "b": 0, "c": 0.1}, "the clock of a is 600 s ahead, compared with the other members"),
        (
            {"a": 0, "b": 0, "c": 0, "d": -9, "e": 3},
            "the clock of d is 9 s behind, that of e is 3 s ahead, compared with the other members",
        ),
        ({"a": 0, "b": 3}, "the clock of b is 3 s ahead of that of a"),
    ],
)
def test_the_warning_names_the_clocks_that_differ_from_most(ahead, expected):
    assert clocks.warning(clocks.offsets(ahead)).partition(", so ")[0] == expected


@pytest.mark.parametrize(("leader", "expected"), [("c", "c"), ("previous", "previous"), ("go", "b"), ("", "b")])
def test_one_node_compares_whatever_leads(leader, expected):
    members = [member("b"), member("c"), member("previous", NEWEST_FORMAT - 1), member("go", 0)]
    assert [name for name in ("b", "c", "previous") if clocks.compares(name, leader, members)] == [expected]


def test_members_that_cannot_tell_their_time_or_have_left_are_not_blamed(monkeypatch):
    monkeypatch.setattr(clocks, "LONGEST_TRIP", 600.0)
    asked, shown = [], []

    def call(address):
        asked.append(address)
        answer = LightFuture()
        answer.fail(VersionMismatch("unknown call")) if address == "refuses" else answer.set(time.time() + {"b": 0, "c": -900}[address])
        return answer

    check = clocks.ClockCheck("a", call, lambda future, then: then(future), shown.append)
    addresses = {name: name for name in ("a", "b", "c", "refuses")}
    check.check(
        Topology(leader_id="a", grpc_addr=addresses, live=frozenset(addresses), foreign=frozenset({"go"})),
        [member("a")],
        1.0,
    )
    assert sorted(asked) == ["b", "c", "refuses"]
    assert {name: round(offset, -2) for name, offset in shown[-1].items()} == {"a": 0, "b": 0, "c": -900}
    check.check(Topology(leader_id="b", grpc_addr=addresses), [member("a"), member("b")], 99.0)
    assert shown[-1] == {}

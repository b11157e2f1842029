"""The digest of a periodic timer, which decides whether its waiting tick still arrives."""

from dataclasses import dataclass
from pathlib import Path

import pytest
from pydantic import BaseModel

from coterie import ClusterActor
from coterie.durable.call.timers import Timers
from coterie.durable.definition import ActorClass


@dataclass
class Poll:
    ports: set[int]


class Model(BaseModel):
    ports: set[int]


class Poller(ClusterActor[None]):
    def poll(self, ports: set[int]) -> None: ...
    def visit(self, ports: list[int]) -> None: ...
    def read(self, path: Path) -> None: ...
    def on_receive(self, message: Poll | Model) -> None: ...


def digest(message, *args):
    changes = []
    Timers(ActorClass(Poller).reader, changes.append).set("tick", message, args, every="1d")
    return changes[0].digest


@pytest.mark.parametrize("call", [lambda ports: (Poller.poll, ports), lambda ports: (Poll(ports),), lambda ports: (Model(ports=ports),)])
def test_a_set_is_the_same_in_the_order_of_another_process(call):
    one, other = set([0, 8]), set([8, 0])  # noqa: C405 - the order of the additions decides
    assert list(one) != list(other)
    assert digest(*call(one)) == digest(*call(other)) != digest(*call({0, 9}))


def test_any_other_order_makes_another_message():
    assert digest(Poller.visit, [0, 8]) != digest(Poller.visit, [8, 0])
    assert digest(Poller.read, Path("ab")) == digest(Poller.read, Path("ab")) != digest(Poller.read, Path("ba"))

"""A node that lacks a record decides by the other nodes' copies and the lock's queue."""

from __future__ import annotations

import logging
from types import SimpleNamespace

import pytest

from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.reader import Shortfall
from coterie.actors.delivery.topic_queue import TopicQueue
from coterie.actors.errors import Unreachable
from coterie.actors.runtime.futures import refused, succeeded
from coterie.node.delivery import handover
from coterie.node.delivery.handover import PATIENCE, Handover, OtherCopy
from coterie.proto.packing import pack
from coterie.state.locks import LockRequest
from coterie.state.messages import StateRead

WHOLE = Shortfall(0, False)


def outcome(monkeypatch, copy, *, waits=True, fit=True, damaged=False, idle=True):
    """Return what node a does at a gap of 9 records, or at damage, and after how long."""
    now = 0
    commands = []
    queue = [LockRequest("a", "p", 1, 10.0, 1, token=7), *[LockRequest("b", "q", 1, 10.0, 2)] * waits]

    def state(message):
        if isinstance(message, StateRead):
            return succeeded(pack({"coterie.on/ledger": [place.without_timeout() for place in queue]}))
        commands.append(message.op)
        return succeeded()

    monkeypatch.setattr(handover, "time", SimpleNamespace(monotonic=lambda: now, time=lambda: now))
    actor = SimpleNamespace(when_done=lambda future, then: then(future), log=logging.getLogger(__name__))
    answer = refused(Unreachable("b is down")) if copy is None else succeeded(copy)
    topic = TopicQueue("orders", 1, 20)
    context = SimpleNamespace(actor=actor, buffer=MemoryBuffer())
    deciding = Handover(context, "ledger", {"orders": topic}, state, lambda _: [OtherCopy("b", fit, answer)], lambda _: None)
    deciding.begin_turn(7)
    for now in range(60):
        if damaged:
            deciding.unreadable(topic)
        elif deciding.may_skip(topic, 10, expected=False):
            return "skips late" if now > PATIENCE else "skips"
        deciding.check(idle)
    return {(): "waits", ("break_lock",): "leaves"}[tuple(commands)]


@pytest.mark.parametrize(
    ("copy", "circumstances", "expected"),
    [
        (WHOLE, {}, "leaves"),
        (Shortfall(8, False), {}, "leaves"),
        (Shortfall(9, False), {}, "skips"),
        (Shortfall(0, True), {}, "skips"),
        (WHOLE, {"idle": False}, "waits"),
        (WHOLE, {"waits": False}, "skips late"),
        (WHOLE, {"fit": False}, "skips late"),
        (None, {}, "skips late"),
        (None, {"waits": False}, "skips"),
        (WHOLE, {"damaged": True}, "leaves"),
        (WHOLE, {"damaged": True, "waits": False}, "waits"),
        (Shortfall(0, True), {"damaged": True}, "waits"),
        (Shortfall(1, False), {"damaged": True}, "waits"),
    ],
)
def test_the_turn_leaves_only_for_a_better_host(monkeypatch, copy, circumstances, expected):
    assert outcome(monkeypatch, copy, **circumstances) == expected

"""Logs what operators do to the shared state over HTTP, and who they are."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgpack

from coterie.actors.state.commands import decode
from coterie.actors.state.messages import StateBatch, StateCommand
from coterie.transport.logs import Log

_DATA: Final = frozenset({"put", "delete"})  # these write the application's data, which is no act of an operator
_LEFT_OUT: Final = frozenset({"time", "action", "step_bytes"})  # these add nothing to the log record and the route


def log_act(node: str, route: str, message: Any, caller: str, answer: Mapping[str, Any]) -> None:
    """Log a request that changes the shared state, with its answer or refusal."""
    if not isinstance(message, StateCommand) or message.op in _DATA:
        return
    encoded = msgpack.unpackb(message.data) if isinstance(message, StateBatch) else [(message.op, message.data)]
    fields = [(name, value) for op, data in encoded for name, value in decode(op, data)._asdict().items()]
    if any(op == "change_key" for op, _ in encoded):  # a key is often personal data, which must not outlast its deletion
        fields = [(name, value.encode() if name == "key" else value) for name, value in fields]
    target = " ".join(f"{name}={_shown(value)}" for name, value in fields if value and name not in _LEFT_OUT)
    outcome = " ".join(f"{name}={value!r}" for name, value in answer.items())
    # A warning, because a service that has not configured logging keeps no lower level.
    Log(f"coterie.{node}.audit", node).warning("%s %s, asked by %s: %s", route, target or "(all)", caller, outcome)


def _shown(value: object) -> str:
    return f"({len(value)} bytes)" if isinstance(value, bytes) else repr(value)  # a state stays out of the log

"""Logs what operators do to the shared state, and who they are."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgpack

from coterie.actors.messages import Requeue
from coterie.actors.messages.requests import Operate
from coterie.state.codec import decode
from coterie.state.declarations import ops_in
from coterie.state.durable import repairs
from coterie.state.messages import StateBatch, StateCommand
from coterie.state.record_orders import Order
from coterie.transport.logs import Log

_DATA: Final = frozenset({"put", "delete"})  # These commands write the application's data, which is not an operator's action.
_LEFT_OUT: Final = frozenset({"time", "action", "step_bytes", "history"})  # These fields add nothing to the log record and the route.
# A key of an actor is often personal data, which must not outlast its deletion.
_WITH_KEYS: Final = frozenset({"change_key", *ops_in(repairs)})
_LEFT_OUT_OF_KEYS: Final = frozenset({"most", "keyed", "shelves", "stamp", "shown"})  # These fields are details, or hold the data of keys.


def log_act(node: str, route: str, message: Any, caller: str, answer: Mapping[str, Any]) -> None:
    """Log a request that changes the shared state, with its answer or refusal."""
    if not isinstance(message, StateCommand) or message.op in _DATA:
        return
    encoded = msgpack.unpackb(message.data) if isinstance(message, StateBatch) else [(message.op, message.data)]
    fields = [(name, value) for op, data in encoded for name, value in decode(op, data)._asdict().items()]
    if any(op in _WITH_KEYS for op, _ in encoded):
        fields = [(name, _masked(name, value)) for name, value in dict(fields).items() if name not in _LEFT_OUT_OF_KEYS]
        fields += [("afresh", ("action", "afresh") in fields)]
        answer = {name: _masked(name, value) for name, value in answer.items() if name not in ("next", "through", "before", "notice")}
    target = " ".join(f"{name}={_shown(value)}" for name, value in fields if value and name not in _LEFT_OUT)
    _log(node, route, target, caller, answer)


def log_requeue(node: str, request: Requeue, answer: Mapping[str, object]) -> None:
    _log(node, "requeue", f"letter={request.letter}", request.by, answer)


def log_order(node: str, request: Operate, order: Order, answer: Mapping[str, object]) -> None:
    target = " ".join(f"{name}={value!r}" for name, value in order._asdict().items() if value)
    _log(node, request.route, target, request.by, answer)


def _masked(name: str, value: object) -> object:
    if isinstance(value, list) and name not in ("finishedSteps", "unfinishedSteps"):
        return len(value)
    # The name of a signal is as private as a key.
    return value.encode() if name in ("key", "after", "before", "name") and isinstance(value, str) else value


def _log(node: str, route: str, target: str, caller: str, answer: Mapping[str, object]) -> None:
    caller = caller or "a process of this node"
    outcome = " ".join(f"{name}={value!r}" for name, value in answer.items())
    # The level is warning, because a service that has not configured logging keeps no lower level.
    Log(f"coterie.{node}.audit", node).warning("%s %s, asked by %s: %s", route, target or "(all)", caller, outcome)


def _shown(value: object) -> str:
    return f"({len(value)} bytes)" if isinstance(value, bytes) else repr(value)  # An actor's state must stay out of the log.

"""Encodes the outcome of a task that runs for a step, in the worker of that task."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from coterie.actors.deliberate import is_deliberate
from coterie.actors.errors import PayloadTooLarge
from coterie.durable.encoding.replies import results_of
from coterie.durable.encoding.step_errors import encode_step_error
from coterie.state.durable.messages import Output
from coterie.state.tasks.commands import MAX_ARGUMENTS


class TaskStepCodec:
    """Writes what the function would store as a plain step. See `task.StepCodec`."""

    def __init__(self, name: str, function: Callable[..., object]) -> None:
        self._name = name
        self._function = function

    def encode_result(self, value: object) -> bytes:
        data = msgspec.msgpack.encode(Output("reply", "", *results_of(self._function, ..., self._name).encode_result(value)))
        if len(data) > MAX_ARGUMENTS:
            raise PayloadTooLarge(f"it has {len(data):,} bytes, and the limit is {MAX_ARGUMENTS:,}; store it elsewhere, and return its id")
        return data

    def encode_error(self, error: BaseException) -> bytes:
        return msgspec.msgpack.encode(encode_step_error(error)) if is_deliberate(error) else b""

"""Stores the deliberate error of a step, so that a later attempt raises it again.

Unlike a caller, that attempt never gets a base class instead, since the method could then take another branch.
"""

from __future__ import annotations

from typing import Final

import msgspec

from coterie.actors.errors import UndecodablePayload, describe
from coterie.durable.encoding.error_forms import ROOM, ErrorForm, ErrorWriter, read_error
from coterie.durable.encoding.error_values import path_of
from coterie.durable.encoding.failures import DETAILS, ActorTraceback, traceback_of
from coterie.sdk.actor_call import warn_once
from coterie.state.durable.messages import Output
from coterie.transport.interruptions import ignoring_errors, raise_if_interrupted

MAX_DETAILS: Final = 2 * ROOM  # The stored details of a step's error may take this many bytes.


class _StepDetails(msgspec.Struct):
    form: ErrorForm
    traceback: str = ""
    deliberate: bool = True  # This field says that the error was raised on purpose, like the same field in the reply to an ask.


def encode_step_error(error: BaseException) -> Output:
    """Return a deliberate error as an outcome of the kind "error". It never raises."""
    return Output("error", "", describe(error).encode(), {DETAILS: _details_of(error).decode()})


def _details_of(error: BaseException) -> bytes:
    with ignoring_errors():  # The application's error class may raise while it is encoded.
        if len(data := msgspec.json.encode(_StepDetails(ErrorWriter().write(error), traceback_of(error)))) <= MAX_DETAILS:
            return data
    warn_once(f"a step has raised {type(error).__qualname__}, of which only the class can be stored; raise a simpler error")
    return msgspec.json.encode(_StepDetails(ErrorForm(path_of(type(error)))))


def decode_step_error(step: str, outcome: Output) -> BaseException:
    """Return an error that the same `except` clauses catch, or UndecodablePayload."""
    try:
        details = msgspec.json.decode((outcome.headers or {})[DETAILS], type=_StepDetails)
        error = read_error(details.form)
    except Exception as cause:  # noqa: BLE001 - The application's classes can raise any error while they are rebuilt.
        raise_if_interrupted(cause)
        return UndecodablePayload(
            f"the step {step!r} has failed, but its stored error can't be rebuilt ({describe(cause)}); "
            "import the classes of that error when the process starts, and keep their earlier names and fields"
        )
    cause_text = f"in the step {step!r}:\n{details.traceback.rstrip()}"
    # This call bypasses the `__setattr__` of the error's class, which may be frozen.
    BaseException.__setattr__(error, "__cause__", ActorTraceback(cause_text))
    return error

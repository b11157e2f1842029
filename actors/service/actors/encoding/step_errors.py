"""Stores the deliberate error of a step, so that a later attempt raises it again."""

from __future__ import annotations

from coterie.actors.service.actors.encoding.failures import error_of, reply_for
from coterie.actors.state.actors.commands import Output


def encode_step_error(error: BaseException) -> Output:
    """Return a deliberate error as an outcome of the kind "error"."""
    return reply_for(error)


def decode_step_error(step: str, outcome: Output) -> BaseException:
    """Return an error that the same `except` clauses catch."""
    return error_of(step, outcome)

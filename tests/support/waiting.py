"""Waiting for a state that no event announces."""

from __future__ import annotations

import contextlib
import inspect
import time
from collections.abc import Callable
from typing import Final

TIMEOUT: Final = 30.0  # seconds; only a failing test waits that long, and the machine may be busy
FIRST_PAUSE: Final = 0.004
LONGEST_PAUSE: Final = 0.25


def eventually[T](condition: Callable[[], T], what: str = "", within: float = TIMEOUT, longest_pause: float = LONGEST_PAUSE) -> T:
    """Wait until `condition()` is true, and return its value.

    A condition that asks for an element which does not exist yet, as `records[-1] == 2` without any record, is not true.

    Args:
        what: the expected state, for the error message. Default: the source of the condition.
        within: seconds.
        longest_pause: seconds between two looks. Give it when the test must act soon after the state appears.

    Raises:
        AssertionError: the condition was still false after `within` seconds.
    """
    began = time.monotonic()
    while True:
        state: T | LookupError
        try:
            if state := condition():
                return state
        except LookupError as error:
            condition_frame = error.__traceback__ and error.__traceback__.tb_next
            if condition_frame is not None and condition_frame.tb_next is not None:
                raise  # the code under test has raised it, not the condition itself
            state = error
        passed = time.monotonic() - began
        if passed >= within:
            raise AssertionError(f"not within {within:g} s: {what or _source(condition)}; last value: {state!r:.200}")
        time.sleep(min(max(FIRST_PAUSE, passed / 8), longest_pause))


def _source(condition: Callable[[], object]) -> str:
    with contextlib.suppress(OSError, TypeError):
        return inspect.getsource(condition).strip()
    return repr(condition)


# Settings for nodes that tests/support/patience.py does not reach. With the defaults, a pause of half a second causes an election.
PATIENT = dict.fromkeys(("lease_timeout", "heartbeat_timeout", "election_timeout"), "4s")

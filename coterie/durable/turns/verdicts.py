"""Decides whether a failed message is retried, answered or set aside. Pure code."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple

from coterie.actors.deliberate import is_deliberate, is_unfit
from coterie.actors.messages.fields import Unfit
from coterie.durable.encoding.failures import is_over_limit

DEATHS: Final = 5  # A message fails for good only after this many turns have died while running it. Fewer deaths could be bad luck.


class Verdict(Enum):
    """What becomes of a message after a failed attempt."""

    RETRY = auto()  # The message keeps its place, and runs again with the outcomes of its journal.
    RETRY_WITH_CALLEES = auto()  # The message is retried, and its failed asks run again too, unless their errors are final.
    ANSWER = auto()  # The message's caller gets the error, and the next message runs.
    SET_ASIDE = auto()  # The message becomes a dead letter, and the next message runs.


class FailedAttempt(NamedTuple):
    """The facts on which a verdict depends."""

    error: BaseException | None  # The attempt's error, or None if its process has died or has lost the turn.
    # The number of the attempt, from 1. Without an error, this is the number of deaths in a row that count against the message.
    number: int
    is_ask: bool = False
    has_begun: bool = False  # Whether this attempt or an earlier attempt may have begun an ask or a step.


def verdict_for(failed: FailedAttempt, attempts: int = 0, unfit: Unfit = "wait") -> Verdict:
    """Return what becomes of a message.

    Args:
        attempts: The most that a message without a caller gets while it has begun no work. 0 is no limit, as with `strict=True`.
        unfit: The option of its class.
    """
    error = failed.error
    end = Verdict.ANSWER if failed.is_ask else Verdict.SET_ASIDE
    if error is not None and is_deliberate(error):
        return end
    # Half of the message's work may be done, so no other message may run in its place.
    if failed.has_begun:
        return Verdict.RETRY if error is None else Verdict.RETRY_WITH_CALLEES
    if error is None:
        return end if (failed.is_ask or attempts) and failed.number >= DEATHS else Verdict.RETRY
    # The bad input of one caller must not block the other callers, and a later message may bring the actor back under a limit.
    if failed.is_ask or is_over_limit(error) or (unfit == "letter" and is_unfit(error)):
        return end
    return end if 0 < attempts <= failed.number else Verdict.RETRY

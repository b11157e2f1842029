"""Decides whether a failed message is retried, answered or set aside. Pure code."""

from __future__ import annotations

import math
from enum import Enum, auto
from typing import Final, NamedTuple

from coterie.actors.errors import Deadlock, RejectRecord, meaning
from coterie.actors.messages.fields import Unfit
from coterie.durable.encoding.failures import is_answer, is_deliberate, is_over_limit, is_unfit, is_unstorable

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
    is_record: bool = False  # Whether the message comes from a topic.
    has_begun: bool = False  # Whether this attempt or an earlier attempt may have begun an ask or a step.


def verdict_for(failed: FailedAttempt, attempts: int, retries: float | None, finish: bool = False, unfit: Unfit = "wait") -> Verdict:
    """Return the verdict of the first row whose condition holds.

    Args:
        attempts: The most that a message gets, by the class or else by the node. 0: no limit.
        retries: The option of the class. None: it has not chosen any.
        finish, unfit: The options of the class.
    """
    if unfit == "letter" and failed.error is not None and is_unfit(failed.error) and not (failed.is_ask or failed.has_begun):
        return Verdict.SET_ASIDE
    rows = _rows_with_finish(failed) if finish else _rows(failed, attempts, retries)
    return next(verdict for holds, verdict in rows if holds)


def _rows_with_finish(failed: FailedAttempt) -> list[tuple[bool, Verdict]]:
    error = failed.error
    end = Verdict.ANSWER if failed.is_ask else Verdict.SET_ASIDE
    if error is None:
        return [(failed.is_ask and not failed.has_begun and failed.number >= DEATHS, end), (True, Verdict.RETRY)]
    return [
        (is_deliberate(error), end),
        # Half of the message's work may be done, so no other message may run in its place.
        (failed.has_begun, Verdict.RETRY_WITH_CALLEES),
        # A failed ask is answered, because the bad input of one caller must not block the other callers.
        (failed.is_ask, end),
        # A later message may bring the actor back under the limit, and endless retries would block that message.
        (is_over_limit(error), end),
        (True, Verdict.RETRY),
    ]


def _rows(failed: FailedAttempt, attempts: int, retries: float | None) -> list[tuple[bool, Verdict]]:
    error = failed.error
    is_limited = attempts > 0
    is_endless = retries == math.inf
    retry = Verdict.RETRY_WITH_CALLEES if is_endless and failed.has_begun else Verdict.RETRY
    if error is None:
        is_deadly = is_limited and failed.number >= DEATHS
        rows = [
            (is_deadly and failed.is_ask, Verdict.ANSWER),
            (is_deadly, Verdict.SET_ASIDE),
            (True, Verdict.RETRY),
        ]
    else:
        rows = [
            # The caller of an ask gets the error, and decides whether to try again.
            (failed.is_ask, Verdict.ANSWER),
            # The sender had another version of the class. The message waits, since a deploy may bring that version here too.
            (is_endless and is_unfit(error) and not failed.is_record, retry),
            # The application has refused the message, or can't take it.
            (isinstance(meaning(error), RejectRecord), Verdict.SET_ASIDE),
            # A retry would meet the same deadlock, while the other actors in the circle of asks wait.
            (isinstance(meaning(error), Deadlock), Verdict.SET_ASIDE),
            # The message has used all its attempts.
            (is_limited and failed.number >= attempts, Verdict.SET_ASIDE),
            # A later message may remove the cause of the error, and endless retries would block that message.
            (is_endless and (is_answer(error) or is_over_limit(error)), Verdict.SET_ASIDE),
            # A result can't be stored. A retry would repeat the calls to outside services, and end in the same way.
            (is_limited and retries is None and is_unstorable(error), Verdict.SET_ASIDE),
            (True, retry),
        ]
    return rows

"""Sends the only message of an idle process from the caller's own thread.

That saves two thread switches. An ask also saves a request, since the node adds a prompt reply to its answer. Only plain success ends
here: the `Mailer` takes any other answer as that of its own first attempt, so errors, repeats and limits have one home.
"""

from __future__ import annotations

import math
import threading
from typing import Final

from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.long_waits import notifier
from coterie.durable.caller.mailer import ATTEMPT, LAST_ATTEMPT, Call, settle, with_origin
from coterie.sdk.link.reference import SharedRef
from coterie.sdk.link.requests import AGE_INTERVAL, GRACE, Send
from coterie.state.codec import decode_result
from coterie.state.commands import Declined, Refused
from coterie.state.durable.commands import SendMail
from coterie.state.durable.replies import decode_outcomes
from coterie.state.messages import AppliedBatch, request

# A read of the socket ends up to this many seconds late under gevent, or if signals restart its timeout. See `DirectConnection.expire`.
LATE_READ: Final = 1 + AGE_INTERVAL
# The caller gives up on a silent node at least this many seconds before its deadline. The mailer then sends the message again, so the
# caller's next message waits behind it.
RESERVE: Final = GRACE + LATE_READ + LAST_ATTEMPT


def may_go_alone(call: Call, now: float) -> bool:
    """Return whether the calling thread can wait for an attempt of its own."""
    # A thread that reads its answer from the socket can't tell its owner that the wait is long.
    return call.deadline - now >= RESERVE + 1 and notifier() is None


def attempt(link: SharedRef, call: Call, process: str, now: float, send_elsewhere: Send) -> LightFuture:
    """Send a message with a ticket, and return a future that has the node's answer.

    Args:
        send_elsewhere: Lets another thread begin a request on the shared connection.
    """
    call.began_at = call.sent_at = now
    timeout = min(ATTEMPT, math.floor(call.deadline - now - RESERVE))  # Each new value would cost a system call.
    message = request(SendMail(call.actor, [with_origin(call.mail, process)]), timeout)
    message.continues = False  # The message is new work, even if the calling thread runs accepted work.
    if call.mail.asks:
        message.awaits = call.mail.ticket
    # A signal handler that interrupts a write to the shared connection would stall every request of the process, including its own.
    runs_handlers = threading.get_ident() == threading.main_thread().ident
    return link.attempt(message, timeout + GRACE, send_elsewhere if runs_handlers else None)


def settle_if_done(call: Call, answer: LightFuture) -> bool:
    """Give the caller its outcome, if the answer has that. Returns whether it has."""
    applied = answer.get() if answer.error is None else None
    if not (isinstance(applied, AppliedBatch) and isinstance(result := applied.outcomes[0], bytes)):
        return False
    # The ticket of a declined ask may have a reply too: that of another method, which has used the same `message_id`.
    if isinstance(decode_result(result), Refused | Declined):
        return False
    output = call.reply_in(decode_outcomes(applied.replies)) if applied.replies else None
    if call.mail.asks and output is None:
        return False
    settle(call, output)
    return True

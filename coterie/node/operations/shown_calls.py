"""Makes the answers of GET /actor-calls and GET /actor-methods."""

from __future__ import annotations

from collections.abc import Mapping

from coterie.actors.management.requests import Document
from coterie.node.operations.actors_api import outcome_document
from coterie.node.operations.shown_history import attempt_document, cut_document
from coterie.node.operations.shown_waits import wait_document
from coterie.state.durable.call_queries import OpenCall, OpenCalls
from coterie.state.durable.calls import BOUNDS, FAILED, FAILED_AGAIN, REFUSED, Tally
from coterie.state.durable.messages import METHOD


def calls_document(page: OpenCalls, now: float) -> Document:
    calls = [_call(each) for each in page.calls]
    return {"time": now, "calls": calls, "more": page.has_more, "sampled": page.is_sample, "canCancel": page.can_cancel}


def _call(call: OpenCall) -> Document:
    return {
        "key": call.key or None,
        "message": call.message or None,
        "method": call.label.removesuffix(METHOD) or None,
        "arguments": cut_document(call.arguments, call.label.endswith(METHOD)),
        "since": call.since,
        "waiting": call.waiting,
        "node": call.node or None,
        "reason": call.error or None,
        "failedStep": call.failed_step or None,
        "cancel": call.cancel or None,
        "retryAt": None if call.needs_retry else call.retry_at or None,
        "needsRetry": call.needs_retry,
        "givesUp": _gives_up(call),
        "away": call.is_away,
        "waits": [wait_document(each) for each in call.waits],
        "attempts": [attempt_document(each) for each in call.draft.attempts],
        "traceback": call.draft.traceback or None,
        "findings": list(call.draft.findings),
        "steps": None if call.steps is None else [outcome_document(each) for each in call.steps],
        "unlistedSteps": call.unlisted_steps,
    }


def _gives_up(call: OpenCall) -> Document | None:
    if call.draft.gives_up is None or not call.error:
        return None
    at, attempts = call.draft.gives_up
    return {"at": at, "attemptsLeft": attempts}


def methods_document(tallies: Mapping[str, Tally], now: float) -> Document:
    methods = [
        {
            "method": method,
            "calls": sum(tally.outcomes),
            "failed": tally.outcomes[FAILED] + tally.outcomes[FAILED_AGAIN],
            "refused": tally.outcomes[REFUSED],
            "seconds": tally.seconds,
            "buckets": tally.buckets,
        }
        for method, tally in sorted(tallies.items())
    ]
    return {"time": now, "bounds": BOUNDS, "methods": methods}

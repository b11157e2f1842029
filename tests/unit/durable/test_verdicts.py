"""Whether a failed message is retried, answered or set aside."""

import math

import pytest

from coterie.actors.errors import Deadlock, HandlerFailed, InvalidRequest, PayloadTooLarge, RejectRecord
from coterie.durable.encoding.failures import unfit, unstorable
from coterie.durable.turns.verdicts import DEATHS, FailedAttempt, Verdict, verdict_for


class Declined(HandlerFailed):
    pass


RETRY = Verdict.RETRY
CALLEES = Verdict.RETRY_WITH_CALLEES
ANSWER = Verdict.ANSWER
ASIDE = Verdict.SET_ASIDE
BUG = ValueError("a bug")
UNFIT = unfit("no such method")
UNSTORABLE = unstorable(InvalidRequest("a socket"))
TOO_LARGE = unstorable(PayloadTooLarge("a large state"))

# The columns of the table, as (attempts, retries).
POLICIES = {"default": (10, None), "node without a limit": (0, None), "retries=2": (3, 2), "retries=inf": (0, math.inf)}
TABLE = {
    "bug": (FailedAttempt(BUG, 1), [RETRY, RETRY, RETRY, RETRY]),
    "bug after a step": (FailedAttempt(BUG, 1, has_begun=True), [RETRY, RETRY, RETRY, CALLEES]),
    "second bug": (FailedAttempt(BUG, 2), [RETRY, RETRY, RETRY, RETRY]),
    "third bug": (FailedAttempt(BUG, 3), [RETRY, RETRY, ASIDE, RETRY]),
    "tenth bug": (FailedAttempt(BUG, 10), [ASIDE, RETRY, ASIDE, RETRY]),
    "bug in an ask": (FailedAttempt(BUG, 1, is_ask=True), [ANSWER, ANSWER, ANSWER, ANSWER]),
    "bug in an ask after a step": (FailedAttempt(BUG, 1, is_ask=True, has_begun=True), [ANSWER, ANSWER, ANSWER, ANSWER]),
    "rejection": (FailedAttempt(RejectRecord("no"), 1), [ASIDE, ASIDE, ASIDE, ASIDE]),
    "deadlock": (FailedAttempt(Deadlock("a circle"), 1), [ASIDE, ASIDE, ASIDE, ASIDE]),
    "the program's own error": (FailedAttempt(Declined("no"), 1), [RETRY, RETRY, RETRY, ASIDE]),
    "a callee's bug": (FailedAttempt(HandlerFailed("a bug"), 1, has_begun=True), [RETRY, RETRY, RETRY, CALLEES]),
    "unfit tell": (FailedAttempt(UNFIT, 1), [ASIDE, ASIDE, ASIDE, RETRY]),
    "unfit tell after a step": (FailedAttempt(UNFIT, 1, has_begun=True), [ASIDE, ASIDE, ASIDE, CALLEES]),
    "unfit record": (FailedAttempt(UNFIT, 1, is_record=True), [ASIDE, ASIDE, ASIDE, ASIDE]),
    "unfit ask": (FailedAttempt(UNFIT, 1, is_ask=True), [ANSWER, ANSWER, ANSWER, ANSWER]),
    "unstorable value": (FailedAttempt(UNSTORABLE, 1), [ASIDE, RETRY, RETRY, RETRY]),
    "value over a limit": (FailedAttempt(TOO_LARGE, 1), [ASIDE, RETRY, RETRY, ASIDE]),
    "few deaths": (FailedAttempt(None, DEATHS - 1, has_begun=True), [RETRY, RETRY, RETRY, RETRY]),
    "few deaths of an ask": (FailedAttempt(None, DEATHS - 1, is_ask=True), [RETRY, RETRY, RETRY, RETRY]),
    "many deaths": (FailedAttempt(None, DEATHS), [ASIDE, RETRY, ASIDE, RETRY]),
    "many deaths of an ask": (FailedAttempt(None, DEATHS, is_ask=True), [ANSWER, RETRY, ANSWER, RETRY]),
}


@pytest.mark.parametrize("row", TABLE)
def test_each_failure_has_its_verdict_under_each_policy(row):
    failed, verdicts = TABLE[row]
    assert {name: verdict_for(failed, *policy) for name, policy in POLICIES.items()} == dict(zip(POLICIES, verdicts, strict=True))


@pytest.mark.parametrize("finish", [False, True])
def test_an_unfit_message_becomes_a_letter_only_if_it_has_begun_nothing(finish):
    attempts = [FailedAttempt(UNFIT, 1), FailedAttempt(UNFIT, 1, has_begun=True), FailedAttempt(UNFIT, 1, is_ask=True)]
    verdicts = [verdict_for(each, 0, math.inf, finish, "letter") for each in attempts]
    assert verdicts == [Verdict.SET_ASIDE, Verdict.RETRY_WITH_CALLEES, Verdict.ANSWER]

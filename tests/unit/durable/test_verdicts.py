"""Whether a failed message is retried, answered or set aside, and which errors are deliberate."""

import pytest

from coterie.actors.deliberate import is_deliberate
from coterie.actors.errors import Deadlock, HandlerFailed, InvalidRequest, PayloadTooLarge, RejectRecord
from coterie.durable.encoding.failures import DETAILS, error_of, reply_for, unfit, unstorable
from coterie.durable.turns.verdicts import DEATHS, FailedAttempt, Verdict, verdict_for
from coterie.state.durable.messages import SKIPPED, Output


class Declined(HandlerFailed):
    pass


RETRY = Verdict.RETRY
CALLEES = Verdict.RETRY_WITH_CALLEES
ANSWER = Verdict.ANSWER
ASIDE = Verdict.SET_ASIDE
DELIBERATE = [Declined("no"), RejectRecord("no"), Deadlock("a circle"), ExceptionGroup("", [Declined("no"), RejectRecord("no")])]
UNEXPECTED = [TimeoutError(), HandlerFailed("a bug"), unfit("no such method"), ExceptionGroup("", [Declined("no"), ValueError()])]


@pytest.mark.parametrize(
    ("error", "verdicts"),
    [
        *((each, [ASIDE, ASIDE, ANSWER, ANSWER]) for each in DELIBERATE),
        *((each, [RETRY, CALLEES, ANSWER, CALLEES]) for each in UNEXPECTED),
        (unstorable(InvalidRequest("a socket")), [RETRY, CALLEES, ANSWER, CALLEES]),
        (unstorable(PayloadTooLarge("a large state")), [ASIDE, CALLEES, ANSWER, CALLEES]),
        (None, [RETRY, RETRY, ANSWER, RETRY]),
    ],
    ids=repr,
)
def test_the_verdicts_for_a_tell_and_an_ask_before_and_after_they_have_begun(error, verdicts):
    attempts = [FailedAttempt(error, DEATHS, is_ask, has_begun=has_begun) for is_ask in (False, True) for has_begun in (False, True)]
    assert [verdict_for(each) for each in attempts] == verdicts


@pytest.mark.parametrize("error", [*UNEXPECTED, unstorable(InvalidRequest("a socket"))], ids=repr)
def test_a_limit_sets_a_tell_aside_at_its_last_attempt(error):
    assert [verdict_for(FailedAttempt(error, number), attempts=3) for number in (1, 2, 3, 4)] == [RETRY, RETRY, ASIDE, ASIDE]
    assert verdict_for(FailedAttempt(error, 10**6), attempts=0) is RETRY


@pytest.mark.parametrize("error", [*DELIBERATE, *UNEXPECTED, unstorable(PayloadTooLarge("a large state")), None], ids=repr)
@pytest.mark.parametrize(("is_ask", "has_begun"), [(True, False), (True, True), (False, True)])
def test_a_limit_changes_nothing_for_an_ask_or_for_begun_work(error, is_ask, has_begun):
    for number in (1, 3, DEATHS, 100):
        failed = FailedAttempt(error, number, is_ask, has_begun)
        assert verdict_for(failed, attempts=3) is verdict_for(failed)


@pytest.mark.parametrize(("is_ask", "attempts", "end"), [(True, 0, ANSWER), (False, 1, ASIDE), (False, 100, ASIDE), (False, 0, RETRY)])
def test_a_few_deaths_may_be_bad_luck(is_ask, attempts, end):
    assert [verdict_for(FailedAttempt(None, deaths, is_ask), attempts) for deaths in (DEATHS - 1, DEATHS)] == [RETRY, end]


def test_an_unfit_message_becomes_a_letter_only_if_it_has_begun_nothing():
    error = unfit("no such method")
    attempts = [FailedAttempt(error, 1), FailedAttempt(error, 1, has_begun=True), FailedAttempt(error, 1, is_ask=True)]
    assert [verdict_for(each, unfit="letter") for each in attempts] == [ASIDE, CALLEES, ANSWER]
    assert verdict_for(FailedAttempt(ValueError("a bug"), 1), unfit="letter") is RETRY


@pytest.mark.parametrize("error", DELIBERATE + UNEXPECTED, ids=repr)
def test_an_error_stays_deliberate_or_unexpected_through_a_chain_of_callers(error):
    assert is_deliberate(error_of("b", reply_for(error_of("a", reply_for(error))))) == (error in DELIBERATE)


@pytest.mark.parametrize(
    ("text", "details", "expected"),
    [
        ("Gone: no", '{"classes":[["elsewhere","Gone"]]}', True),
        ("RejectRecord: no", "{}", True),
        ("RejectRecord: the message doesn't fit Cart: no such method", "{}", False),
        ("RejectRecord: Cart takes no messages; define on_receive", "{}", False),
        ("ValueError: a bug", "{}", False),
        (SKIPPED, "{}", False),
    ],
)
def test_a_reply_of_0_8_0_is_judged_by_its_classes_and_its_text(text, details, expected):
    assert is_deliberate(error_of("a", Output("error", "", text.encode(), {DETAILS: details}))) == expected

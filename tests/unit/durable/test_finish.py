"""The option `finish`, and which errors count as deliberate."""

import math

import pytest

from coterie import ClusterActor
from coterie.actors.errors import Deadlock, HandlerFailed, InvalidRequest, PayloadTooLarge, RejectRecord
from coterie.actors.messages import RegisterHandler
from coterie.durable.definition import Offer
from coterie.durable.encoding.failures import DETAILS, error_of, is_deliberate, reply_for, unfit, unstorable
from coterie.durable.turns.verdicts import DEATHS, FailedAttempt, Verdict, verdict_for
from coterie.state.durable.commands import SKIPPED, Output


class Declined(HandlerFailed):
    pass


class Cart(ClusterActor[int]):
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
    assert [verdict_for(each, 0, None, finish=True) for each in attempts] == verdicts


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


@pytest.mark.parametrize(
    ("options", "text"),
    [({"finish": True, "retries": 3}, "leave out one"), ({"finish": True, "retries": 0}, "leave out one"), ({"finish": 1}, "True or")],
)
def test_a_wrong_option_is_refused(options, text):
    with pytest.raises(InvalidRequest, match=text):
        Offer.of(RegisterHandler(Cart, "cart", **options))


def test_endless_retries_may_stand_beside_it():
    assert Offer.of(RegisterHandler(Cart, "cart", finish=True, retries=math.inf)).calls.finish

"""The status knows timeouts, unused outcomes, and processes that can't read outcomes."""

import pytest

from coterie.actors.management.access import shown_status
from coterie.actors.messages import ClusterStatus
from coterie.actors.messages.status import with_warnings
from coterie.state.durable import key_queries
from coterie.state.durable.journal_values import SAME_NAMES, Notes
from coterie.state.durable.reports import ActorMonitor, backlog_of, facts_of
from coterie.state.tables import pack
from coterie.transport.tokens import Role
from tests.support.cores.journals import ADA, BOB, TILL, Calls
from tests.support.cores.keys import START, Replica


def warnings(calls, after):
    monitor = ActorMonitor()
    facts = facts_of(calls.carts.state)
    return [monitor.report(facts, backlog_of(facts, {}), now, START / 1000 + now) for now in (0, after)][-1].warnings


def stuck(calls, after):
    page = key_queries.answer(calls.actors, "key_page", pack(("cart", "", "", 10, "stuck", False)), START / 1000 + after)
    return [each.head.key for each in page.keys]


def test_a_call_hangs_only_after_its_timeout():
    calls = Calls(Replica(), timeout=600.0)
    calls.send(ADA)
    calls.send(TILL)
    assert (warnings(calls, 629), stuck(calls, 629)) == ((), [])
    assert (["for 630 s" in each for each in warnings(calls, 630)], stuck(calls, 630)) == ([True, True], ["ada"])


def test_a_chain_of_callers_may_wait_for_the_timeout_of_its_last_callee():
    calls = Calls(Replica(), timeout=600.0)
    del calls.options["timeout"]
    calls.send(ADA)
    calls.ask(ADA, BOB)
    calls.ask(BOB, TILL)
    assert (warnings(calls, 629), stuck(calls, 629)) == ((), [])
    assert "has a key that has waited" in warnings(calls, 630)[0]
    calls.carts.send("eve")
    assert (stuck(calls, 30), stuck(calls, 630)) == (["eve"], ["ada", "bob", "eve"])


def test_an_unused_outcome_warns_for_a_while_and_only_operators_see_its_step():
    calls = Calls(Replica())
    public = "buy() has ended without the outcome of the ask of add() to the actor 'bank'"
    calls.commit(TILL, notes=Notes(unused=f"{public}, the step 'mail ada', the step 'mail bob'"))
    status = with_warnings(ClusterStatus(True, 1, "n1", "", (), ()), warnings(calls, 899))
    (hidden,) = shown_status(status, Role.READ).warnings
    assert public in hidden and SAME_NAMES in hidden and "mail" not in hidden
    assert "'mail ada'" in shown_status(status, Role.OPERATE).warnings[0]
    assert warnings(calls, 900) == ()


@pytest.mark.parametrize(
    ("note", "risk"),
    [
        ("buy() has run again, and has got its outcomes in another order, beginning with the step 'mail ada'", "decided a race anew"),
        ("buy() has ended with Deadlock after the step 'mail ada'", "left a message half done"),
    ],
)
def test_a_changed_order_and_a_deadlock_warn_with_their_own_risk(note, risk):
    calls = Calls(Replica())
    calls.commit(TILL, notes=Notes(unused=note))
    status = with_warnings(ClusterStatus(True, 1, "n1", "", (), ()), warnings(calls, 1))
    (hidden,) = shown_status(status, Role.READ).warnings
    assert risk in hidden and SAME_NAMES not in hidden and "mail" not in hidden
    assert note in shown_status(status, Role.OPERATE).warnings[0]


def test_the_list_of_outcomes_is_bounded(monkeypatch):
    monkeypatch.setattr(key_queries, "MAX_OUTCOMES", 2)
    calls = Calls(Replica())
    calls.send(ADA)
    seen = []
    for name in "abc":
        calls.step(ADA, name)
        details = key_queries.answer(calls.actors, "key_details", pack((*ADA, True)))
        seen.append((len(details.outcomes), details.has_more))
    assert seen == [(1, False), (2, False), (2, True)]

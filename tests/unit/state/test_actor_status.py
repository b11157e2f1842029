"""The status of actors has the right numbers, and each warning names its cause for as long as it should."""

from collections import Counter

import pytest

from coterie.state.commands import Acquire, PutKey
from coterie.state.durable import reports
from coterie.state.durable.calls import Tally
from coterie.state.durable.commands import DeleteActor, RegisterActor
from coterie.state.durable.messages import KEYS, LARGE_STATE, UNTIL_RETRY, StoredRetry
from coterie.state.durable.replies import ActorRecord, EndedInstance
from coterie.state.durable.reports import (
    ActorFacts,
    ActorMonitor,
    AskFacts,
    Backlog,
    Hosts,
    KeyFacts,
    backlog_of,
    belongs_to_class,
    facts_of,
)
from coterie.state.locks import LockRequest
from coterie.state.positions import BEGUN, PREFIX
from tests.support.cores.journals import ADA, BOB, TILL
from tests.support.cores.reads import ReadCalls

WALL = 10_000.0
RETRYING = {"condition": "retrying", "error": "boom"}
ASKS = AskFacts(("bank",), WALL, 3, "bank")


def report_of(hosts=reports.HEALTHY, **fields):
    """Return the second of two reports that lie a minute apart. `fields` are those of the record and of the facts."""
    own = {name: fields.pop(name) for name in tuple(fields) if name in ActorFacts._fields}
    record = ActorRecord("a", 1, **{"token": 7, "state_bytes": 2} | fields)
    facts = [ActorFacts("a", record, LockRequest("n1", "p", 1, 10.0, 1, 7), 1, {})._replace(**own)]
    monitor = ActorMonitor()
    return [monitor.report(facts, backlog_of(facts, {}), now, WALL, hosts) for now in (0, 60)][1]


def ended(condition, ago=0):
    return {"gave_up": EndedInstance(condition, "n2", WALL - ago, "boom")}


@pytest.mark.parametrize(
    ("fields", "condition", "problem", "text"),
    [
        ({"lost": "its state", **RETRYING}, "stopped", "stopped", "has lost its state to damage"),
        (ended("failed", 59), "running", "failed", "can't start on n2"),
        ({**ended("failed", 60), "condition": "failed", "token": 6}, "failed", "failed", "its error: boom"),
        (ended("stopped"), "running", "stopped", "has stopped itself on n2"),
        (
            {**RETRYING, "received": 1, "retry": StoredRetry("", 1, 1, UNTIL_RETRY - 1)},
            "retrying",
            "retrying",
            "keeps failing on a message on n1",
        ),
        ({**RETRYING, "retry": StoredRetry("", 1, 1, UNTIL_RETRY)}, "retrying", "retrying", "waits for an operator"),
        ({**RETRYING, "error": "e" * 501}, "retrying", "retrying", "its error: " + "e" * 499 + "…"),
        ({"condition": "hung"}, "hung", "hung", "a call does not return"),
        ({"received": 1, "timeout": 5.0}, "hung", "hung", "no waiting message for 35 s"),
        ({"refused_on": "n2", "refused_at": WALL - 9}, "blocked", "blocked", "with its name on n2 gets no records"),
        ({"paused_at": WALL - 20, "received": 1, "next_due": 0}, "paused", "paused", "has been paused for 20 s"),
        (
            {"letters": 2},
            "running",
            "letters",
            "(2); see `coterie actors letters a`, correct the cause, and run `coterie actors requeue a`, or",
        ),
        ({"letters": 2, "unkept": 2}, "running", "letters", "(2); only the topic has 2 of them"),
        ({"state_bytes": LARGE_STATE + 1}, "running", "large", "838,861 bytes, which is over 80 % of the limit of 1,048,576 bytes"),
        ({"dropped": "buy()", "dropped_at": WALL - 899}, "running", "dropped", "has dropped a tell of buy()"),
        ({"oldest_mail": WALL - 300}, "running", "behind", "make it faster, or send less"),
        ({"asks": ASKS._replace(since=WALL - 40)}, "running", "asking", "for 40 s; see `coterie actors show a`"),
        ({"next_due": 0, "hosts": Hosts(short_of_room=True)}, "running", "late", "the disks are nearly full"),
        ({"keys": KeyFacts(), "oldest_mail": WALL - 300}, "running", "behind", "start more processes"),
        ({"keys": KeyFacts(), "asks": ASKS._replace(since=WALL - 40)}, "running", "asking", "has a key that has waited"),
        ({"keys": KeyFacts(at_limit=2), "asks": ASKS}, "running", "asking", "some processes (2) are at their limit"),
        ({"keys": KeyFacts(at_limit=2, held_up_limit=9), "asks": ASKS}, "running", "asking", "at its limit of 9 calls"),
        ({"keys": KeyFacts(stuck=2), "oldest_mail": 0.0}, "running", "stuck_keys", "(2), whose message keeps failing"),
        ({"keys": KeyFacts(stuck=2, needs_retry=True)}, "running", "stuck_keys", "at least one waits for an operator"),
        ({"keys": KeyFacts(large=2)}, "running", "large", "has keys (2) whose state is over 80 %"),
        ({"keys": KeyFacts(row_bytes=801, row_budget=1000)}, "running", "many_rows", "over 80 % of its budget of 1,000"),
        ({"keys": KeyFacts(row_bytes=1000, row_budget=1000)}, "running", "rows_full", "refuses tells and new rows"),
        ({"keys": KeyFacts(is_full=True)}, "running", "full", "refuses senders"),
    ],
)
def test_a_problem_has_one_warning_that_names_its_cause(fields, condition, problem, text):
    (row,), (warning,) = report_of(**fields)
    assert (row.condition, row.problems) == (condition, (problem,))
    assert text in warning


@pytest.mark.parametrize(
    ("fields", "condition"),
    [
        (ended("failed", 60), "running"),
        ({"token": 6}, "starting"),
        ({"holder": None}, "absent"),
        ({"refused_on": "n2", "refused_at": WALL - 10}, "running"),
        ({"dropped": "buy()", "dropped_at": WALL - 900}, "running"),
        ({"state_bytes": LARGE_STATE}, "running"),
        ({"received": 99_999, "only_waits": True, "oldest_mail": 0.0}, "running"),
        ({"received": 1, "timeout": 31.0}, "running"),
        ({"oldest_mail": WALL - 300, "asks": ASKS._replace(since=WALL - 30), "patience": 1.0}, "running"),
        ({"keys": KeyFacts(waiting=1, are_all_away=True), "processes": 0}, "absent"),
        ({"keys": KeyFacts(row_bytes=800, row_budget=1000)}, "running"),
        ({"keys": KeyFacts(at_limit=1)}, "running"),
    ],
)
def test_no_warning_appears_just_outside_its_limits(fields, condition):
    (row,), warnings = report_of(**fields)
    assert (row.condition, warnings) == (condition, ())


def test_a_row_has_the_counts_and_the_ages():
    calls = {"buy": Tally([1, 2, 4, 8], []), "pay": Tally([16, 0, 0, 0], [])}
    (row,), _ = report_of(
        received=5, handled=2, calls=calls, oldest_mail=WALL - 3, next_due=(WALL - 0.5) * 1000, asks=ASKS._replace(since=WALL - 2)
    )
    assert (row.kind, row.waiting, row.calls, row.oldest_wait, row.timer_delay, row.oldest_ask) == ("class", 3, 31, 3, 0.5, 2)
    (row,), _ = report_of(oldest_mail=WALL + 1, asks=ASKS._replace(since=WALL + 1))
    assert (row.oldest_wait, row.timer_delay, row.oldest_ask, row.last_error_at) == (0, 0, 0, None)


@pytest.mark.parametrize(("rows", "budget"), [(2, None), (0, 900), (2, 900)])
def test_a_class_shows_its_rows_and_its_budget(rows, budget):
    (row,), _ = report_of(keys=KeyFacts(rows=rows, row_bytes=10 * rows, row_budget=budget or 0))
    assert (row.rows, row.row_bytes, row.row_budget) == (rows, 10 * rows, budget)


def rows_of(calls, monitor):
    facts = facts_of(calls.carts.state)
    return {row.name: row for row in monitor.report(facts, backlog_of(facts, {}), calls.wall, calls.wall).actors}


@pytest.mark.parametrize("party", [ADA, TILL], ids=["key", "named"])
def test_the_time_of_a_sleep_is_no_delay_of_the_mailbox(party):
    calls = ReadCalls()
    monitor = ActorMonitor()
    calls.send(party)
    calls.pass_time(5)
    calls.step(party, "work", b"done")
    assert rows_of(calls, monitor)[party.actor].oldest_wait == 5
    calls.sleep(party, "nap", 100_000)
    if party.key:
        calls.leave(party, "nap")
    calls.pass_time(100)
    assert rows_of(calls, monitor)[party.actor].oldest_wait is None
    calls.carts.fire(0)
    calls.pass_time(2)
    assert rows_of(calls, monitor)[party.actor].oldest_wait == 2
    calls.send(party, 1)
    calls.commit(party, 1)
    if party.key:
        assert calls.carts.head("ada").waited_until == calls.wall - 2
        calls.commit(party, 1, state=b"1")
        assert calls.carts.head("ada").waited_until == 0


def test_the_facts_of_a_class_count_its_keys():
    calls = ReadCalls()
    calls.carts.store("eve", b"123")
    calls.send(ADA)
    calls.ask(ADA, TILL)
    calls.send(BOB)
    calls.fail(BOB, UNTIL_RETRY)
    cart = facts_of(calls.carts.state)[0]
    assert cart.keys == KeyFacts(stored=3, active=1, stuck=1, waiting=2, state_bytes=3, error="boom", needs_retry=True)
    assert (cart.asks, cart.letters, cart.processes, cart.only_waits) == (AskFacts(("till",), calls.wall, 1, "till"), 0, 1, False)


def test_the_backlog_counts_the_records_behind_each_position():
    calls = ReadCalls()
    calls.carts.do(PutKey(PREFIX + "till", BEGUN, b"1"))
    calls.commit(TILL, topics="orders.*", positions={"orders.new": 4, "orders.old": 9})
    facts = facts_of(calls.carts.state)
    ends = {"orders.new": 7, "orders.old": 8, "orders.unread": 3, "other": 100}
    assert backlog_of(facts, ends) == Backlog(Counter(till=3 + 0 + 2), Counter(till=4 + 9))


def test_functions_are_listed_beside_classes_and_keep_their_own_locks():
    calls = ReadCalls()
    calls.carts.do(Acquire(PREFIX + "mailer", "n2", "p", 11, 10))
    calls.carts.do(RegisterActor("gone"))
    calls.carts.do(DeleteActor("gone"))
    rows = rows_of(calls, ActorMonitor()).values()
    assert [(row.name, row.kind, row.host) for row in rows] == [("cart", "keys", ""), ("mailer", "function", "n2"), ("till", "class", "n1")]
    names = [PREFIX + "till", PREFIX + "gone", KEYS + "w", PREFIX + "mailer", PREFIX + "other", KEYS + "other", "till"]
    assert [name for name in names if belongs_to_class(calls.carts.state, name)] == names[:3]

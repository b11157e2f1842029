"""Steps stay in memory until their rows are needed, and nothing can tell."""

import random

import pytest

from coterie.proto.formats import FORMAT_13, FORMAT_14, NEWEST_FORMAT
from coterie.state.durable.asks import Party
from coterie.state.durable.journal_values import EventKind, Mark, MarkKind, Notes, PathEvent, PathNote, Step, Tries
from coterie.state.durable.messages import Output
from coterie.state.state import SharedState
from coterie.state.tables import text_key
from tests.support.cores.journals import ADA, BOB, TILL, left_in
from tests.support.cores.keys import Replica
from tests.support.cores.paths import StrictCalls, step

NAMES = ("reserve", "charge", "ship")
EVE = Party("cart", "eve")


def has_mail(calls, party):
    return calls.actors.first_mail(party) is not None if not party.key else calls.carts.holder(party.key) is not None


def random_notes(rng, place):
    """Return notes whose few ids repeat, also among the messages of one key."""
    first, second = (Step(text_key(name), *place, name) for name in rng.choices(NAMES, k=2))
    notes = Notes()
    if rng.random() < 0.7:
        notes.results = [(first, Output("reply", "", rng.randbytes(2)))]
    if rng.random() < 0.7:
        notes.steps = [second]
        notes.inputs = {second.id: rng.randbytes(2)} if rng.random() < 0.5 else {}
    if rng.random() < 0.7:
        events = [PathEvent(rng.choice([EventKind.ENDED] * 9 + [EventKind.WAIVED]), first.id), step(second.name)]
        notes.paths = [PathNote(*place, events, Tries(first.id, 1, "failed") if rng.random() < 0.2 else None)]
    if rng.random() < 0.05:
        notes.marks = [Mark(text_key("mark", first.name), *place, MarkKind.RAISED, first.id, outcome=Output("error", "", b"no"))]
    return notes


def play(seed, rows, form, reads):
    """Apply random commands. Returns the digest of each, and the state at times."""
    rng = random.Random(seed)
    replica = Replica(rows, form)
    calls = StrictCalls(replica)
    replica.state.take_written()
    seen = []
    for number in range(1, 81):
        replica.now += rng.randrange(50)
        party = rng.choice([ADA, BOB, TILL])
        choice = rng.random()
        if not has_mail(calls, party) or choice < 0.05:
            calls.send(party)
        elif choice < 0.7:
            calls.commit(party, notes=random_notes(rng, calls.place(party)))
        elif choice < 0.9:
            calls.commit(party, 1, notes=random_notes(rng, calls.place(party)))
        elif choice < 0.95:
            calls.ask(party, EVE)
        else:
            calls.give_up(party)
        seen.append(replica.state.take_written())
        if reads:
            left_in(calls.actors)
        if number % 40 == 0:
            seen.append(replica.state.digest())
    return seen


@pytest.mark.parametrize("form", [FORMAT_13, FORMAT_14, NEWEST_FORMAT])
@pytest.mark.parametrize("seed", range(4))
def test_replicas_agree_whenever_they_write_their_rows(seed, form):
    assert play(seed, "overlay", form, False) == play(seed, "overlay", form, True) == play(seed, "mixed", form, False)


@pytest.mark.parametrize("party", [ADA, TILL], ids=["key", "named"])
def test_a_message_that_succeeds_unread_writes_no_row_of_its_journal(party):
    calls = StrictCalls(Replica())
    tables = calls.carts.state.tables
    calls.begin(party, *NAMES)
    calls.reply(party)
    rows = (*calls.actors.journals[party.actor], calls.actors.asks.kept[party.actor])
    assert [each.kind.letter for each in rows if each.prefix in tables.changed] == []
    assert left_in(calls.actors) == []


@pytest.mark.parametrize("way", ["read", "snapshot", "commit"])
def test_each_way_to_a_journal_has_its_latest_step(way):
    replica = Replica()
    calls = StrictCalls(replica)
    calls.begin(ADA, *NAMES)
    if way == "snapshot":
        replica.state = SharedState.restored(replica.state.snapshot())
    elif way == "commit":
        replica.restart()
    page = calls.actors.journals.page(ADA, *calls.place(ADA), 0.0)
    assert [event.label for event in page.path.events if event.kind is EventKind.STEP] == list(NAMES)
    assert [calls.outcome(ADA, name) for name in NAMES] == [b"done", b"done", None]


def test_a_scan_of_one_key_is_not_disturbed_by_reads_of_others():
    calls = StrictCalls(Replica())
    others = [Party("cart", f"key{number}") for number in range(20)]
    for party in (ADA, *others):
        calls.begin(party, *NAMES)
    prefix = text_key(ADA.key)
    found = []
    for row, _ in calls.actors.journals["cart"].entries.items(prefix, prefix + b"\xff" * 41):
        found.append(row)
        for _ in range(3):
            assert calls.outcome(others.pop() if others else ADA, "reserve") == b"done"
    assert found == [row for row, _ in calls.actors.journals["cart"].entries.items() if row.startswith(prefix)]
    assert len(found) == 6


def test_steps_in_memory_count_towards_the_next_commit_and_the_digest():
    def after(result):
        calls = StrictCalls(Replica())
        calls.send(ADA)
        calls.step(ADA, "charge", result)
        state = calls.carts.state
        weight, written = state.weight, state.take_written()
        calls.reply(ADA)
        return weight - state.weight, written

    assert after(bytes(100_000))[0] > 100_000
    assert after(b"1")[1] != after(b"2")[1]


def test_steps_weigh_as_much_as_their_rows_once_they_have_them():
    calls = StrictCalls(Replica())
    calls.send(ADA)
    calls.step(ADA, "charge", bytes(100_000))
    assert calls.outcome(ADA, "charge") == bytes(100_000)
    assert 100_000 < calls.carts.state.weight < 200_000
    calls.reply(ADA)
    assert calls.carts.state.weight < 100_000


def test_an_id_gets_no_second_outcome_from_another_journal_in_memory():
    calls = StrictCalls(Replica())
    calls.send(TILL)
    first, second = (Step(text_key("charge"), "orders", seq, "charge") for seq in (1, 2))
    calls.commit(TILL, notes=Notes(steps=[first, second]))
    calls.commit(TILL, notes=Notes(results=[(first, Output("reply", "", b"first")), (second, Output("reply", "", b"second"))]))
    assert calls.outcome(TILL, "charge") == b"first"
    assert len(calls.actors.asks.kept[TILL.actor]) == 1

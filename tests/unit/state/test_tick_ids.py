"""The identity of a tick, from which processes compute `self.node.uuid`."""

import copy

import pytest

from coterie.durable.turns.calendar import first_plan, next_plan, time_of
from coterie.proto.formats import FORMAT_11, NEWEST_FORMAT
from coterie.proto.record_batch import CRON_HEADER, PLAN_HEADER
from coterie.state.durable.commands import BEGIN_FORMAT, ReviewActors
from coterie.state.durable.journal_values import Notes
from coterie.state.durable.messages import Identity, TimerChange, calendar_digest, has_identity, is_new_tick
from coterie.state.durable.repairs import ChangeLetters, ImportedKey, ImportKeys, RingTimers
from coterie.state.state import SharedState
from tests.support.cores.journals import ADA, TILL, Calls, left_in
from tests.support.cores.keys import START, Replica, timer

HOUR = 3_600_000
DAILY = "cron 0 9 * * * UTC"
PLAN = first_plan(DAILY, START)
TIMERS = {
    "after": timer("bill", after=24 * HOUR),
    "at": timer("bill", at=START + 24 * HOUR),
    "every": timer("bill", every=24 * HOUR),
    "cron": TimerChange("bill", b"ring", {CRON_HEADER: DAILY, PLAN_HEADER: PLAN.note}, at=PLAN.due, digest=calendar_digest(DAILY)),
}
each_kind = pytest.mark.parametrize("kind", TIMERS)


class Billing:
    def __init__(self, party, is_upgraded=True, **options):
        self.party = party
        self.replica = Replica("snapshot", FORMAT_11)
        self.calls = Calls(self.replica, **options)
        if is_upgraded:
            self.upgrade()

    def upgrade(self):
        self.replica.do(BEGIN_FORMAT[NEWEST_FORMAT]())

    def backup(self):
        """Returns a function that restores it."""
        chunks = copy.deepcopy(list(self.replica.state.snapshot()))
        return lambda: setattr(self.replica, "state", SharedState.restored(chunks))

    @property
    def first(self):
        return self.calls.actors.first_mail(self.party)

    def set(self, *changes):
        self.calls.send(self.party)
        self.calls.commit(self.party, 1, timers=changes)

    def tick(self, *changes, after=24 * HOUR):
        """Handle the next tick, and return its identity."""
        self.replica.fire(after)
        message = self.first
        plans = {message.seq: next_plan(message)} if CRON_HEADER in message.headers else {}
        self.calls.commit(self.party, 1, timers=changes, notes=Notes(plans=plans))
        return Identity.of(message)


@pytest.fixture(params=[ADA, TILL], ids=["key", "named"])
def party(request):
    return request.param


@each_kind
@pytest.mark.parametrize("is_upgraded", [True, False], ids=["new timer", "timer of format 11"])
def test_a_late_tick_after_a_restore_has_the_same_identity(party, kind, is_upgraded):
    billing = Billing(party, is_upgraded)
    billing.set(TIMERS[kind])
    restore = billing.backup()
    billing.upgrade()
    first = billing.tick()
    restore()
    billing.set(*[TIMERS[kind]] if TIMERS[kind].period else [])  # as `on_start` does
    billing.upgrade()
    assert billing.tick(after=5 * HOUR) == first


@pytest.mark.parametrize("kind", ["every", "cron"])
def test_later_ticks_agree_too_and_differ_from_each_other(party, kind):
    billing = Billing(party)
    billing.set(TIMERS[kind])
    restore = billing.backup()
    ticks = [billing.tick(TIMERS[kind]) for _ in range(3)]
    assert len({each[:2] for each in ticks}) == 3
    restore()
    billing.replica.now = START + 1234
    assert [billing.tick() for _ in range(3)] == ticks


def test_a_timer_that_its_tick_sets_to_a_later_time_continues(party):
    billing = Billing(party)
    billing.set(TIMERS["at"])
    restore = billing.backup()
    following = timer("bill", at=START + 48 * HOUR)
    ticks = [billing.tick(following), billing.tick(following), billing.tick(after=1)]
    assert len({each[:2] for each in ticks}) == 3, "the same time again is another tick"
    restore()
    assert [billing.tick(following), billing.tick(after=1)] == ticks[:2]


@pytest.mark.parametrize("kind", ["at", "cron"])
def test_a_new_timer_for_the_same_time_has_another_identity(party, kind):
    billing = Billing(party)
    billing.set(TIMERS[kind])
    restore = billing.backup()
    first = billing.tick()
    restore()
    billing.set(TimerChange("bill"), TIMERS[kind])
    again = billing.tick()
    elsewhere = Billing(party)
    elsewhere.replica.now += 1
    elsewhere.set(TIMERS[kind])
    assert len({first[:2], again[:2], elsewhere.tick()[:2]}) == 3


def test_two_timers_of_one_call_differ(party):
    billing = Billing(party)
    billing.set(timer("a", after=10), timer("b", after=10))
    assert billing.tick()[:2] != billing.tick()[:2]


def test_a_due_time_that_comes_again_after_a_wrong_clock_is_another_tick(party):
    billing = Billing(party)
    billing.set(TIMERS["every"])
    first = billing.tick()
    billing.replica.now = START
    billing.replica.do(ReviewActors())
    assert billing.tick()[:2] != first[:2]


def test_the_time_of_a_tick_is_its_arrival_or_else_its_due_time(party):
    billing = Billing(party)
    billing.set(TIMERS["every"])
    billing.replica.fire(25 * HOUR)
    assert time_of(billing.first) == START + 25 * HOUR
    billing.calls.commit(party, 1)
    billing.replica.do(RingTimers(party.actor, [(party.key, "bill")]))
    assert time_of(billing.first) == START + 48 * HOUR


def test_a_tick_keeps_its_identity_and_its_step_through_a_requeue(party):
    billing = Billing(party)
    billing.set(TIMERS["every"])
    billing.replica.fire(25 * HOUR)
    tick = billing.first
    assert is_new_tick(tick)
    billing.calls.step(party, "charge", b"paid")
    if party.key:
        assert not is_new_tick(billing.replica.held("w")[party.key].messages[0]), "its worker must read the journal"
    billing.calls.give_up(party)
    billing.replica.now += HOUR
    billing.replica.do(ChangeLetters(party.actor, "requeue", 1))
    assert (Identity.of(billing.first)[:3], time_of(billing.first)) == (Identity.of(tick)[:3], time_of(tick))
    assert not is_new_tick(billing.first)
    assert billing.calls.outcome(party, "charge") == b"paid"
    billing.calls.commit(party, 1)
    assert left_in(billing.calls.actors) == []


@pytest.mark.parametrize("options", [{"is_upgraded": False}, {"keeps_outcomes": False}], ids=["format 11", "process of 0.7.0"])
def test_earlier_versions_get_ticks_as_before(party, options):
    billing = Billing(party, **options)
    billing.set(TIMERS["every"])
    billing.replica.fire(24 * HOUR)
    assert billing.first.data == b"ring"
    assert not has_identity(billing.first)


def test_a_worker_of_0_7_0_gets_the_ticks_after_a_canary_has_gone():
    billing = Billing(ADA)
    replica = billing.replica
    billing.set(TIMERS["every"])
    replica.join("old")
    replica.work("w", keeps_outcomes=True)
    replica.leave("w")
    replica.fire(24 * HOUR)
    assert {key: [each.data for each in held.messages] for key, held in replica.held("old").items()} == {"ada": [b"ring"]}


def test_an_import_has_ids_of_its_own_although_it_ticks_before_any_worker_runs():
    def ticks_of(replica):
        replica.do(ImportKeys("cart", [ImportedKey("ada", b"1", (timer("bill", at=START + HOUR, every=HOUR),))]))
        replica.fire(HOUR)
        calls = Calls(replica)
        first = calls.actors.first_mail(ADA)
        calls.commit(ADA, 1)
        replica.fire(HOUR)
        return [first, calls.actors.first_mail(ADA)]

    later = Replica()
    later.now += 1
    ticks = ticks_of(Replica()) + ticks_of(later)
    assert len({Identity.of(each)[:2] for each in ticks}) == 4
    assert all(map(is_new_tick, ticks))

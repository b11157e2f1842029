"""Leases: a node always knows that it has lost a lock before another node can get it."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator

import attrs
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.sdk.holder import ASK, LOST, HolderLease
from coterie.state.codec import encode
from coterie.state.commands import RETRY, Acquire, BeginTerm, Command, Delete, EndProcess, Expire, ExpireLeases, Owner, PutKey, Release
from coterie.state.expiry import EXPIRY_PAUSE, MAX_EXPIRIES, MAX_MARKS, SLICE, Elapsed, KeyTimers
from coterie.state.leases import LeaderLeases, NodeLease
from coterie.state.locks import LockGranted
from coterie.state.maps import KeyChanged
from coterie.state.ownership import MARGIN, RENEWALS, Lost, Owned
from coterie.state.state import SharedState
from tests.support.campaigns import share


def do(state: SharedState, command: Command) -> None:
    state.apply(state.revision + 1, *encode(command))


@pytest.fixture
def state() -> SharedState:
    state = SharedState()
    do(state, BeginTerm(1))
    do(state, Acquire("billing", "n1", "p", 1, ttl=10))
    return state


def checks(leases: LeaderLeases, now: float, until: float) -> Iterator[tuple[float, BeginTerm | ExpireLeases]]:
    """Call `check` whenever it is due. Yields (time, command)."""
    while now < until:
        if (command := leases.check(now)) is not None:
            yield now, command
        now = leases.wake_at


def test_the_leader_ends_a_lease_that_is_not_renewed(state: SharedState) -> None:
    leases = LeaderLeases(state, 1)
    assert list(checks(leases, 100, 103)) == []
    assert leases.renew("n1", 103, ["p"]) == state.revision
    assert next(checks(leases, 103, 200)) == (113, ExpireLeases(1, state.revision, {"n1": 10}))


def test_a_new_leader_begins_with_a_command_and_full_leases(state: SharedState) -> None:
    leases = LeaderLeases(state, 2)
    assert leases.renew("n1", 100, ["p"]) is None
    assert leases.check(100) == BeginTerm(2)
    assert leases.check(100.5) is None
    assert leases.check(100 + RETRY) == BeginTerm(2)  # the first one was lost
    do(state, BeginTerm(2))
    assert next(checks(leases, 102, 200))[0] == 112
    do(state, BeginTerm(3))
    assert leases.check(200) is None
    assert leases.renew("n1", 200, ["p"]) is None


def test_a_leader_without_leases_does_nothing(state: SharedState) -> None:
    do(state, EndProcess("n1", "p"))
    leases = LeaderLeases(state, 2)
    assert leases.check(100) is None
    assert leases.wake_at == math.inf


def test_each_lock_lasts_for_its_own_time_to_live(state: SharedState) -> None:
    do(state, Acquire("long", "n1", "p", 2, ttl=60))
    do(state, Acquire("other", "n2", "p", 1, ttl=10))
    leases = LeaderLeases(state, 1)
    when, command = next(checks(leases, 0, 100))
    assert (when, command) == (10, ExpireLeases(1, state.revision, {"n1": 10, "n2": 10}))
    do(state, command)
    assert [command for _, command in checks(leases, 10, 61)] == [ExpireLeases(1, state.revision, {"n1": 60})]


def test_a_decided_end_is_repeated_and_refuses_renewals_until_it_is_applied(state: SharedState) -> None:
    leases = LeaderLeases(state, 1)
    when, command = next(checks(leases, 0, 100))
    assert leases.renew("n1", when, ["p"]) is None
    do(state, Acquire("other", "n1", "p", 2, ttl=10))
    assert list(checks(leases, when, when + 2.5)) == [(when + RETRY, command), (when + 2 * RETRY, command)]
    do(state, command)
    assert list(state.locks) == ["other"]
    assert leases.renew("n1", when, ["p"]) == state.revision


def test_a_leader_that_was_paused_waits_for_renewals(state: SharedState) -> None:
    leases = LeaderLeases(state, 1)
    assert leases.check(0) is None
    assert leases.check(30) is None
    assert leases.wake_at == 31
    assert leases.check(60) is None  # paused again
    assert leases.wake_at == 61
    assert leases.check(61.1) is not None


def test_acquiring_an_item_renews_no_other(state: SharedState) -> None:
    leases = LeaderLeases(state, 1)
    leases.check(0)
    do(state, Acquire("other", "n1", "p", 2, ttl=10))
    leases.check(8)
    when, command = next(checks(leases, 8, 100))
    do(state, command)
    assert (when, list(state.locks)) == (10, ["other"])
    assert next(checks(leases, when, 100))[0] == 18


def test_a_renewal_covers_only_the_processes_that_it_names(state: SharedState) -> None:
    leases = LeaderLeases(state, 1)
    leases.check(0)
    do(state, Acquire("other", "n1", "next", 1, ttl=10))
    leases.renew("n1", 8, ["next"])
    when, command = next(checks(leases, 8, 100))
    do(state, command)
    assert (when, list(state.locks)) == (10, ["other"])


def test_the_end_of_one_lease_never_releases_an_older_item_of_another_process(state: SharedState) -> None:
    do(state, Acquire("other", "n1", "absent", 1, ttl=10))
    leases = LeaderLeases(state, 1)
    for now in range(0, 60, 3):
        assert leases.renew("n1", now, ["p"]) == state.revision
        assert list(checks(leases, now, now + 3)) == []


def test_a_node_counts_from_before_it_asked() -> None:
    lease = NodeLease()
    lease.answered(103, 7, ["p"])
    assert not lease.applied(5) and lease.waits
    assert lease.end("p", 10) == -math.inf  # the state here may be older than the leader's answer
    assert lease.applied(7) and not lease.waits
    assert (lease.end("p", 10), lease.end("absent", 10)) == (pytest.approx(112), -math.inf)
    lease.answered(102, 7, ["p"])  # late
    lease.applied(7)
    assert lease.end("p", 10) == pytest.approx(112)


# -- a simulated cluster ------------------------------------------------------------------------------------------------------------

TTL, TICK = 1.0, 0.02


@attrs.define(eq=False)
class Machine:
    """A machine with a clock of its own, its copy of the state, and a process that wants the lock `billing`."""

    name: str
    offset: float
    rate: float
    state: SharedState = attrs.field(factory=SharedState)
    lease: NodeLease = attrs.field(factory=NodeLease)
    leader: LeaderLeases | None = None
    paused_until: float = 0
    renew_at: float = 0
    number: int = 0
    asked: float = -math.inf
    token: int = 0

    def clock(self, now: float) -> float:
        return self.offset + self.rate * now

    def relies_on_lock(self, now: float) -> bool:
        return self.token > 0 and self.clock(now) < max(self.lease.end("p", TTL), self.asked + TTL * (1 - MARGIN))


class Simulation:
    """Three machines with delays, pauses, and leaders that don't know that they were replaced.

    ended, granted: How many leases have ended, and how often the lock was granted.
    """

    def __init__(self, seed: int) -> None:
        self.rng, self.now, self.term = random.Random(seed), 0.0, 0
        self.machines = [Machine(f"n{place}", self.rng.uniform(0, 1000), self.rng.uniform(0.97, 1.03)) for place in range(3)]
        self.log: list[tuple[str, bytes]] = []
        self.truth = SharedState()
        self.events: list[tuple[float, Machine | None, Callable[[], None]]] = []  # (earliest time, the machine that must be awake, action)
        self.ended = self.granted = 0

    def later(self, machine: Machine | None, action: Callable[[], None]) -> None:
        delay = self.rng.choice((0.0, 0.01, 0.05, 0.3, 2.0))
        self.events.append((self.now + delay, machine, action))

    def propose(self, command: Command) -> None:
        """Append a command to the log, sooner or later, even if its sender no longer leads."""

        def commit() -> None:
            self.log.append(encode(command))
            self.truth.apply(len(self.log), *self.log[-1])
            self.ended += sum(isinstance(change, Lost) for change in self.truth.changes)
            self.granted += sum(isinstance(change, LockGranted) for change in self.truth.changes)
            self.truth.changes.clear()

        self.later(None, commit)

    def run(self, seconds: float) -> None:
        while self.now < seconds:
            self.now += TICK
            awake = [machine for machine in self.machines if machine.paused_until <= self.now]
            if awake and (self.term == 0 or self.rng.random() < 0.005):
                self.term += 1
                machine = self.rng.choice(awake)
                machine.leader = LeaderLeases(machine.state, self.term)
            if self.rng.random() < 0.01:
                self.rng.choice(self.machines).paused_until = self.now + self.rng.expovariate(1 / TTL)
            due = [event for event in self.events if event[0] <= self.now and (event[1] is None or event[1] in awake)]
            for event in due:
                self.events.remove(event)
                event[2]()
            for machine in awake:
                self.step(machine)
            self.check()

    def check(self) -> None:
        holder = self.truth.locks.holder("billing")
        for machine in self.machines:
            if machine.relies_on_lock(self.now):
                assert holder is not None
                assert (holder.node, holder.token) == (machine.name, machine.token)

    def step(self, machine: Machine) -> None:
        if self.rng.random() < 0.7:
            for index in range(machine.state.revision, self.rng.randint(machine.state.revision, len(self.log))):
                machine.state.apply(index + 1, *self.log[index])
            self.follow(machine)
            machine.lease.applied(machine.state.revision)
        now = machine.clock(self.now)
        if machine.leader is not None and (command := machine.leader.check(now)) is not None:
            self.propose(command)
        if now >= machine.renew_at:
            machine.renew_at = now + TTL / RENEWALS
            self.renew(machine, now)
        if not machine.number or self.rng.random() < 0.01:
            if machine.number:
                self.propose(Release("billing", machine.name, "p", machine.number))
            machine.number, machine.asked, machine.token = machine.number + 1, now, 0
            self.propose(Acquire("billing", machine.name, "p", machine.number, TTL))

    def follow(self, machine: Machine) -> None:
        owner = Owner(machine.name, "p", machine.number)
        for change in machine.state.changes:
            if isinstance(change, LockGranted) and change.owner.node == machine.name:
                if change.owner == owner:
                    machine.token = change.token
                else:
                    self.propose(Release("billing", *change.owner))
            elif change == Lost(machine.name, Owned("lock", "billing", "p", machine.number)):
                machine.number, machine.asked, machine.token = machine.number + 1, machine.clock(self.now), 0
                self.propose(Acquire("billing", machine.name, "p", machine.number, TTL))
        machine.state.changes.clear()

    def renew(self, machine: Machine, sent: float) -> None:
        """Ask a machine that leads, or that thinks so, and answer when it has confirmed that."""
        to = self.rng.choice([each for each in self.machines if each.leader is not None] or [None])
        if to is None:
            return

        def arrive() -> None:
            assert to.leader is not None
            term, index = to.leader.term, to.leader.renew(machine.name, to.clock(self.now), ["p"])

            def confirm() -> None:
                if term == self.term and index is not None:
                    self.later(machine, lambda: machine.lease.answered(sent, index, ["p"]))

            self.later(to, confirm)

        self.later(to, arrive)


@settings(max_examples=share(200), deadline=None)
@given(st.integers(0, 1 << 32))
def test_a_holder_always_knows_before_another_one_gets_the_lock(seed: int) -> None:
    Simulation(seed).run(10 * TTL)


def test_the_simulation_ends_leases_and_grants_the_lock_again() -> None:
    simulation = Simulation(1)
    simulation.run(100 * TTL)
    assert simulation.ended > 10
    assert simulation.granted > 20


# -- keys that expire -----------------------------------------------------------------------------------------------------------------


def test_keys_expire_after_their_last_put() -> None:
    state = SharedState()
    do(state, PutKey("cache", "a", b"", ttl=5))
    timers = KeyTimers(state.maps, state.elapsed, 100, 100)
    for now, command in (
        (101, PutKey("cache", "b", b"", ttl=1)),
        (102, PutKey("cache", "a", b"", ttl=5)),
        (103, PutKey("cache", "c", b"", ttl=60)),
    ):
        state.changes.clear()
        do(state, command)
        for change in state.changes:
            assert isinstance(change, KeyChanged)
            timers.changed(change, now)
    assert timers.wake_at == 102
    assert timers.check(102) == [Expire("cache", "b", 2)]
    assert timers.check(102 + RETRY / 2) == []
    assert timers.check(102 + RETRY) == [Expire("cache", "b", 2)]  # the first one was lost
    do(state, Expire("cache", "b", 2))
    assert timers.check(106) == []
    assert timers.wake_at == 107
    assert timers.check(107) == [Expire("cache", "a", 3)]
    do(state, Delete("cache", "a"))
    assert timers.check(108) == []
    assert timers.wake_at == 163


def test_a_key_that_is_written_often_needs_one_timer() -> None:
    state = SharedState()
    timers = KeyTimers(state.maps, state.elapsed, 0, 0)
    for number in range(1000):
        do(state, PutKey("cache", "a", b"", ttl=(5, 50)[number % 2]))
        change = state.changes.pop()
        assert isinstance(change, KeyChanged)
        timers.changed(change, number / 1000)
    assert len(timers) <= 2
    do(state, PutKey("cache", "a", b""))
    change = state.changes.pop()
    assert isinstance(change, KeyChanged)
    timers.changed(change, 1)
    assert timers.check(1000) == []
    assert len(timers) == 0


def test_keys_that_are_deleted_long_before_they_expire_need_no_timers() -> None:
    state = SharedState()
    timers = KeyTimers(state.maps, state.elapsed, 0, 0)
    for number in range(10_000):
        for command in (PutKey("sessions", f"{number}", b"", ttl=86_400), Delete("sessions", f"{number}")):
            if number % 100 or isinstance(command, PutKey):
                do(state, command)
                change = state.changes.pop()
                assert isinstance(change, KeyChanged)
                timers.changed(change, number)
    assert len(timers) < 3000
    expired = [command.key for now in range(86_000, 97_000, 100) for command in timers.check(now)]
    assert list(dict.fromkeys(expired)) == [f"{number}" for number in range(0, 10_000, 100)]


def test_many_keys_that_expire_together_leave_room_for_other_commands() -> None:
    state = SharedState()
    for number in range(2 * MAX_EXPIRIES):
        do(state, PutKey("cache", str(number), b"", ttl=5))
    timers = KeyTimers(state.maps, state.elapsed, 0, 0)
    assert len(timers.check(5)) == MAX_EXPIRIES
    assert timers.check(5) == timers.check(5 + RETRY / 2) == [], "the next ones wait until these are applied"
    for number in sorted(range(2 * MAX_EXPIRIES), key=str)[:MAX_EXPIRIES]:
        do(state, Expire("cache", str(number), number + 1))
    assert len(timers.check(timers.wake_at)) == MAX_EXPIRIES


def test_a_new_leader_continues_the_recorded_time() -> None:
    state = SharedState()
    do(state, PutKey("cache", "old", b"", ttl=100))
    do(state, BeginTerm(1, since=0, elapsed=5000))  # the key may be younger than these 5 s
    do(state, BeginTerm(1, since=2, elapsed=60_000))
    do(state, BeginTerm(1, since=2, elapsed=61_000))  # sent before the previous one was applied, so it covers the same time
    do(state, PutKey("cache", "new", b"", ttl=100))
    state = SharedState.restored(state.snapshot())
    timers = KeyTimers(state.maps, state.elapsed, marked_at=990, now=1000)
    assert timers.wake_at == 1030
    assert timers.check(1030) == [Expire("cache", "old", 1)]
    do(state, Expire("cache", "old", 1))
    assert (timers.check(1031), timers.wake_at) == ([], 1100)


def test_the_recorded_time_stays_small_and_never_overstates_an_age() -> None:
    elapsed, count = Elapsed(), 3 * MAX_MARKS
    for revision in range(1, count + 1):
        elapsed.add(2 * revision, elapsed.revision, 60_000)
    assert len(elapsed.marks) == MAX_MARKS
    for revision in range(1, count):
        assert 0.95 * 60 * (count - revision) <= elapsed.age(2 * revision - 1) <= 60 * (count - revision)


def test_a_new_leader_examines_many_keys_in_slices() -> None:
    state = SharedState()
    for number in range(2 * SLICE + 1):
        do(state, PutKey("cache", str(number), b"", ttl=5))
    timers = KeyTimers(state.maps, state.elapsed, 0, 0)
    sizes = [len(timers)]
    while timers.wake_at < 5:
        timers.check(len(sizes) * 2 * EXPIRY_PAUSE)
        sizes.append(len(timers))
    assert sizes == [SLICE, 2 * SLICE, 2 * SLICE + 1]


def test_the_margin_covers_clocks_of_different_speed() -> None:
    assert 1 - MARGIN < 0.97 / 1.03


# -- the holder -------------------------------------------------------------------------------------------------------------------


def test_a_holder_asks_before_its_lease_ends_and_continues_with_a_new_answer() -> None:
    lease = HolderLease(10.0, sent=0.0)
    assert (lease.until, lease.step(5.9)) == (9.0, "")
    assert lease.step(6.0) == ASK and lease.step(6.1) == "", "one question at a time"
    assert lease.answered(8.0, 6.2)
    assert lease.until == 14.0, "it counts from before it asked"
    assert lease.fresh(10.9) and not lease.fresh(11.1)


def test_a_holder_has_lost_its_lock_when_the_node_can_not_renew_the_lease() -> None:
    lease, now, questions = HolderLease(10.0, sent=0.0), 0.0, 0
    while True:
        now = max(lease.wake_at, now)
        assert lease.step(now) == ASK
        questions += 1
        if not lease.answered(9.0 - now, now + 0.01):
            break
    assert 9.0 <= now < 9.5 and questions < 10


def test_a_holder_has_lost_its_lock_when_the_node_does_not_answer() -> None:
    lease = HolderLease(10.0, sent=0.0)
    assert lease.step(6.0) == ASK
    assert lease.step(9.4) == ""
    assert lease.step(lease.wake_at) == LOST and lease.wake_at < 10.0


def test_a_holder_that_was_paused_asks_again_before_it_gives_up() -> None:
    for asked_before in (False, True):
        lease = HolderLease(10.0, sent=0.0)
        if asked_before:
            assert lease.step(6.0) == ASK
        assert lease.step(100.0) == ASK
        assert lease.answered(7.0, 100.1) and lease.until == 107.0
        assert lease.step(200.0) == ASK
        assert not lease.answered(-93.0, 200.1)


def test_a_holder_on_a_busy_machine_gives_up_when_the_node_does_not_answer() -> None:
    lease = HolderLease(1.0, sent=0.0)
    assert lease.step(0.7) == ASK
    assert lease.step(1.2) == ASK, "it may have been paused"
    assert lease.step(1.5) == LOST


def test_a_holder_that_waited_long_asks_until_the_node_has_renewed_its_lease() -> None:
    lease = HolderLease(10.0, sent=0.0)
    lease.ask_now(50.0)
    assert lease.step(50.0) == ASK
    assert not lease.answered(None, 50.1) and 50.1 < lease.wake_at < 51.2
    assert lease.step(lease.wake_at) == ASK
    assert lease.answered(9.0, lease.wake_at) and lease.fresh(52.0)

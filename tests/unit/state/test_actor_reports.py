"""The warnings about actors that depend on time or on limits."""

from __future__ import annotations

import pytest

from coterie.actors.management.requests import status_document
from coterie.actors.messages import ClusterStatus
from coterie.actors.messages.status import with_warnings
from coterie.cli.output import OK, REFUSED, status_code
from coterie.state.durable.replies import ActorRecord
from coterie.state.durable.reports import ActorFacts, ActorMonitor, ActorReport, AskFacts, Hosts, KeyFacts, OldestGrant, backlog_of
from coterie.state.locks import LockRequest


def report(monitor: ActorMonitor, now: float, token: int = 7, names: int = 1, **fields: object) -> ActorReport:
    holder = LockRequest("n1", "p", 1, 10.0, 1, token) if token else None
    facts = [ActorFacts(f"a{n}", ActorRecord(f"a{n}", 1, token=7, state_bytes=2, **fields), holder, 1, {}) for n in range(names)]
    return monitor.report(facts, backlog_of(facts, {}), now, now)


@pytest.mark.parametrize(("token", "problem"), [(7, "hung"), (8, "hung"), (0, "absent")])
def test_messages_that_stand_still_cause_a_warning(token: int, problem: str) -> None:
    monitor = ActorMonitor()
    assert report(monitor, 0, token).warnings == ()
    assert report(monitor, 100, token, received=1).warnings == ()  # the idle time doesn't count
    assert report(monitor, 129, token, received=2).warnings == ()
    assert report(monitor, 130, token, received=3).actors[0].problems == (problem,)
    assert report(monitor, 131, 9, received=3).warnings == ()  # another process has the turn


def test_a_slow_actor_does_not_hang() -> None:
    monitor = ActorMonitor()
    assert [report(monitor, 40 * n, received=100, handled=n).warnings for n in range(3)] == [(), (), ()]


@pytest.mark.parametrize("fields", [{"received": 100_000}, {"received": 300, "mail_bytes": 256 << 20}])
def test_a_full_mailbox_warns_at_once(fields: dict[str, int]) -> None:
    assert report(ActorMonitor(), 0, **fields).actors[0].problems == ("full",)


def test_a_gap_stays_after_its_warning() -> None:
    gap = {"gap": "records 1 to 4 of 'orders'", "missed": 4, "gap_at": 100}
    assert "has missed records 1 to 4 of 'orders'" in report(ActorMonitor(), 999, **gap).warnings[0]
    later = report(ActorMonitor(), 1000, **gap)
    assert (later.warnings, later.actors[0].missed, later.actors[0].gap) == ((), 4, gap["gap"])


def test_warnings_are_limited_and_block_no_deploy() -> None:
    warnings = report(ActorMonitor(), 0, names=50, condition="hung").warnings
    assert warnings[20:] == ("actors: 30 more warnings; see `coterie actors`",)
    status = status_document(with_warnings(ClusterStatus(True, 1, "n1", "", (), ()), warnings))
    assert (status_code(status), status_code(status, work=False)) == (REFUSED, OK)


@pytest.mark.parametrize("token", [7, 0], ids=["with a holder", "without one"])
@pytest.mark.parametrize(("hosts", "cause"), [(Hosts(short_of_room=True), "free space"), (Hosts(frozenset({"n1"})), "n1 can't serve")])
def test_a_warning_blames_a_sick_host_and_not_the_actor(token: int, hosts: Hosts, cause: str) -> None:
    holder = LockRequest("n1", "p", 1, 10.0, 1, token) if token else None
    facts = [ActorFacts("a", ActorRecord("a", 1, token=7, state_bytes=2, received=1), holder, 1, {})]
    monitor = ActorMonitor()
    _, (warning,) = [monitor.report(facts, backlog_of(facts, {}), now, now, hosts).warnings for now in (0, 30)]
    assert cause in warning
    assert "delete" not in warning


def problems(monitor: ActorMonitor, now: float, processes: int = 1, **fields: object) -> tuple[str, ...]:
    holder = LockRequest("n1", "p", 1, 10.0, 1, 7)
    facts = [ActorFacts("a", ActorRecord("a", 1, token=7, state_bytes=2), holder, processes, {}, **fields)]
    return monitor.report(facts, backlog_of(facts, {}), now, now).actors[0].problems


@pytest.mark.parametrize("keys", [None, KeyFacts()], ids=["named", "with keys"])
def test_timers_that_stay_late_and_a_long_wait_cause_warnings(keys: KeyFacts | None) -> None:
    monitor = ActorMonitor()
    assert [problems(monitor, now, keys=keys, next_due=0) for now in (1000, 1029, 1030)] == [(), (), ("late",)]
    assert problems(monitor, 1031, keys=keys, next_due=1_030_900) == ()
    assert [problems(monitor, now, keys=keys, oldest_mail=1000) for now in (1299, 1300)] == [(), ("behind",)]


def test_a_key_hangs_only_while_it_keeps_the_same_grant() -> None:
    monitor = ActorMonitor()
    grants = {0: 1, 40: 2, 69: 2, 70: 2}
    seen = [problems(monitor, now, keys=KeyFacts(grants=(OldestGrant("n1", "lock", number),))) for now, number in grants.items()]
    assert seen == [(), (), (), ("hung_keys",)]


def test_keys_without_a_process_warn_only_while_messages_wait() -> None:
    monitor = ActorMonitor()
    seen = [problems(monitor, now, 0, keys=KeyFacts(waiting=waiting)) for now, waiting in ((0, 0), (100, 1), (130, 2))]
    assert seen == [(), (), ("absent",)]


def test_a_long_ask_is_no_hang_and_its_time_does_not_count_afterwards() -> None:
    def seen(now: float, asks: AskFacts) -> ActorReport:
        record = ActorRecord("a", 1, token=7, state_bytes=2, received=1)
        facts = [ActorFacts("a", record, LockRequest("n1", "p", 1, 10.0, 1, 7), 1, {}, asks=asks)]
        return monitor.report(facts, backlog_of(facts, {}), now, now)

    monitor = ActorMonitor()
    early, _, late = (seen(now, AskFacts(("stock",), 0.0, 1)) for now in (0, 29, 30))
    assert (early.warnings, early.actors[0].waits_for) == ((), ("stock",))
    assert (late.actors[0].problems, late.actors[0].condition) == (("asking",), "running")
    assert "has waited for the actor 'stock' for 30 s" in late.warnings[0]
    assert [seen(now, AskFacts()).actors[0].problems for now in (31, 60, 61)] == [(), (), ("hung",)]

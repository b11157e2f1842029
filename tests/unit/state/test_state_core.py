"""What a node decides about the shared state: leases, admission, watches and the age of its copy."""

from __future__ import annotations

import math

import attrs
import msgpack
import pytest

from coterie.actors.commands import proposals
from coterie.actors.errors import DiskFull, NoQuorum, NotLeader, Overloaded, SessionExpired
from coterie.actors.replication.messages import Topology
from coterie.proto.command import encode_command
from coterie.proto.packing import pack
from coterie.state.codec import encode
from coterie.state.commands import (
    Acquire,
    BeginTerm,
    BreakLock,
    Delete,
    Done,
    EndProcess,
    ExpireLeases,
    ExpireMany,
    Granted,
    PutKey,
    Queued,
    Release,
    SkipRevisions,
    SkipTo,
)
from coterie.state.messages import ProcessStarted, RenewLease, StateRead, WatchMap, WatchOwned, request, request_encoded
from coterie.state.watches import PART_KEYS
from tests.support.cores.state_cores import Driven, Receiver


@pytest.fixture
def node():
    node = Driven()
    node.ask(ProcessStarted("p"))
    return node


def left(node, process, token, name="l", ttl=10.0):
    question = StateRead("held", pack(("lock", name, process, 1, token, ttl)), consistency="local")
    return msgpack.unpackb(node.ask(question).get(timeout=0))


def watch(node, request):
    receiver = Receiver()
    node.ask(attrs.evolve(request, ref=receiver))
    return receiver.seen


# -- leases -----------------------------------------------------------------------------------------------------------------------


def test_an_absent_process_keeps_its_lock_until_its_deadline_has_passed(node):
    node.apply(Acquire("l", "n1", "paused", 1, 60.0))
    node.run(59)
    assert (list(node.state.locks), node.renewals) == (["l"], [])
    node.run(3)
    assert not node.state.locks


def test_an_absent_process_loses_its_lock_as_soon_as_it_is_proven_dead(node):
    node.apply(Acquire("l", "n1", "earlier", 1, 60.0))
    node.run(5)
    node.dead.add("earlier")
    node.run(0.3)
    assert not node.state.locks


def test_one_read_answers_for_many_items_as_single_reads_do(node):
    node.do(Acquire("l", "n1", "p", 1, 10.0))
    node.run(4)
    question = StateRead("held_many", pack([("lock", "l", "p", 1, token, 10.0) for token in (1, -1, 99)]), consistency="local")
    assert msgpack.unpackb(node.ask(question).get(timeout=0)) == [left(node, "p", 1), False, None]
    assert left(node, "p", 1) > 5


def test_a_pass_whose_time_is_over_applies_one_command(node):
    records = [encode_command(*encode(Acquire(name, "n1", "p", 1, 10.0)), b"origin-2", 0) for name in "abc"]
    node.core.apply(records, until=node.time - 1)
    assert (node.core.progress.applied, list(node.state.locks)) == (1, ["a"])
    node.core.apply(records[1:], until=node.time + 1)
    assert (node.core.progress.applied, list(node.state.locks)) == (3, ["a", "b", "c"])


def test_a_node_renews_only_for_attached_processes(node):
    node.apply(Acquire("l", "n1", "paused", 1, 10.0))
    assert node.do(Acquire("mine", "n1", "p", 1, 10.0)) == Granted(2)
    node.run(4)
    assert [processes for _, processes in node.renewals] == [("p",)]
    assert left(node, "paused", 1) is None
    node.ask(ProcessStarted("paused"))
    assert left(node, "paused", 1) == pytest.approx(9)


def test_a_restarted_node_promises_nothing_before_a_command_of_its_own_is_applied(node):
    """Its predecessor may have proposed the end of the process."""
    node.commits = False
    node.apply(Acquire("l", "n1", "p", 1, 10.0))
    node.run(2)
    assert (left(node, "p", 1), node.renewals, node.proposed) == (None, [], [BeginTerm(0)])
    node.apply(EndProcess("n1", "p"))
    assert left(node, "p", 1) is False


def test_any_command_of_its_own_lets_a_restarted_node_renew(node):
    node.commits = False
    node.apply(Acquire("l", "n1", "p", 1, 10.0))
    node.run(0.1)
    assert node.proposed == [BeginTerm(0)]  # and this one is lost
    node.commits = True
    node.do(PutKey("flags", "a", b"1"))
    node.run(0.1)
    assert left(node, "p", 1) > 8


def test_the_answer_about_a_lease_depends_on_the_item_and_its_token(node):
    node.do(Acquire("l", "n1", "p", 1, 10.0))
    node.do(Acquire("other", "n1", "p", 1, 10.0))
    node.run(4)
    assert left(node, "p", 1) > 5
    node.apply(BreakLock("l"))
    assert left(node, "p", 1) is False and left(node, "p", 2, "other") > 5
    assert node.do(Acquire("l", "n1", "p", 1, 10.0)) == Granted(4)
    assert left(node, "p", 1) is False and left(node, "p", 4) > 5
    assert left(node, "p", 99) is None, "this node may only be behind"


def test_a_node_that_does_not_apply_the_log_stops_renewing_and_refuses_to_acquire(node):
    node.do(Acquire("l", "n1", "p", 1, 10.0))
    watch(node, WatchMap("flags", None))
    node.ahead = 1
    node.run(30)
    assert len(node.renewals) == 1
    with pytest.raises(NoQuorum, match="does not follow the log"):
        node.do(Acquire("other", "n1", "p", 2, 10.0))
    node.ahead = 0
    node.apply(PutKey("flags", "a", b"1"))
    assert len(node.renewals) == 2 and node.do(Acquire("other", "n1", "p", 2, 10.0)) == Granted(3)


def test_a_node_with_a_full_disk_refuses_to_acquire_but_releases(node):
    node.do(Acquire("l", "n1", "p", 1, 10.0))
    node.can_store = False
    with pytest.raises(DiskFull, match="the disk of n1 is full"):
        node.do(Acquire("other", "n1", "p", 2, 10.0))
    assert node.do(Release("l", "n1", "p", 1)) == Done(2)


def test_leader_that_seemed_lost_for_a_moment_still_knows_which_leases_it_ends():
    """While its disk hangs, a leader counts as lost, and then leads on in the same term."""
    node, leads = Driven("n1"), Topology(term=1, leader_id="n1", leads=True)
    node.commits = False
    node.apply(BeginTerm(1), Acquire("l", "n2", "p", 1, 10.0))
    assert node.ask(RenewLease("n2", ("p",))).get(timeout=0) == 2
    node.run(10.5)
    assert [type(command) for command in node.proposed] == [ExpireLeases]
    node.ask(attrs.evolve(leads, leader_id="", leads=False))
    node.ask(leads)
    with pytest.raises(NotLeader):
        node.ask(RenewLease("n2", ("p",)))


def test_tokens_skip_to_the_clock_once_in_each_epoch(node):
    node.apply(SkipTo(2, 5000), SkipTo(2, 9000), SkipTo(4, 10))
    assert node.do(Acquire("l", "n1", "p", 1, 10.0)) == Granted(5003)


def test_the_tokens_of_a_second_recovery_stay_behind_the_clock(node):
    """Otherwise a restore soon afterwards would continue with lower tokens."""
    node.apply(SkipRevisions(), SkipTo(2, 5_000_000_000), SkipRevisions(), SkipTo(4, 5_060_000_000))
    assert node.do(Acquire("l", "n1", "p", 1, 10.0)) == Granted(5_060_000_001)


# -- admission --------------------------------------------------------------------------------------------------------------------


def test_leases_and_deletes_get_in_while_the_queue_is_full_of_puts(node, monkeypatch):
    monkeypatch.setattr(proposals, "MAX_WAITING", 10)
    monkeypatch.setattr(proposals, "WINDOW", 4)
    node.commits = False
    puts = [node.ask(request(PutKey("m", "k", b"1"))) for _ in range(11)]
    assert [type(put.error) for put in puts if put.done] == [Overloaded]
    others = [node.ask(request(command)) for command in (Delete("m", "k"), Acquire("l", "n1", "p", 1, 10.0), Release("l", "n1", "p", 1))]
    assert not any(each.done for each in others)
    assert [type(command) for command in node.proposed] == [PutKey] * 4 + [Acquire, Release]


def test_the_queue_is_limited_in_bytes(node, monkeypatch):
    monkeypatch.setattr(proposals, "MAX_WAITING_BYTES", 3 << 20)
    node.commits = False
    puts = [node.ask(request(PutKey("m", "k", bytes(1 << 20)))) for _ in range(4)]
    assert [put.done for put in puts] == [False, False, False, True] and isinstance(puts[3].error, Overloaded)


def test_a_refused_batch_asks_for_its_deletes_alone(node):
    node.commits = False
    batch = node.ask(request_encoded([encode(PutKey("m", "a", b"1")), encode(Delete("m", "b"))], None))
    node.held[0][1].fail(DiskFull("below the reserve"))
    node.settle()
    assert [type(outcome) for outcome in batch.get(timeout=0).outcomes] == [DiskFull, SessionExpired]


# -- expiry -----------------------------------------------------------------------------------------------------------------------


def test_keys_that_expire_together_share_a_command():
    node = Driven("n1")
    node.apply(*(PutKey("m", key, b"", ttl=0.5) for key in "abc"))
    node.run(0.4)
    assert len(node.state.maps["m"]) == 3
    node.run(0.2)
    assert not node.state.maps and [type(command) for command in node.proposed] == [BeginTerm, ExpireMany]


def test_a_key_expires_although_no_leader_lasts_for_its_time_to_live():
    log, lived = [PutKey("m", "k", b"", ttl=100)], 0
    while lived < 200:
        node = Driven("n1")
        node.ask(Topology(term=lived + 1, leader_id="n1", leads=True))
        node.apply(*log)
        node.run(10)
        log, lived = log + node.proposed, lived + 10
        if not node.state.maps:
            break
    assert 100 <= lived <= 130


# -- watches ----------------------------------------------------------------------------------------------------------------------


def test_a_grant_arrives_once(node):
    seen = watch(node, WatchOwned("p", None, "lock"))
    node.apply(Acquire("taken", "n2", "q", 1, 10.0))
    assert node.do(Acquire("free", "n1", "p", 1, 10.0)) == Granted(2)
    assert node.do(Acquire("taken", "n1", "p", 2, 10.0)) == Queued()
    node.apply(Release("taken", "n2", "q", 1))
    assert [message.owned for message in seen] == [(), (("lock", "taken", 2, 4),)]


def test_process_does_not_hear_of_a_grant_that_is_already_lost(node):
    seen = watch(node, WatchOwned("p", None))
    mine, other = Acquire("l", "n1", "p", 7, 10.0), Acquire("l", "n2", "q", 1, 10.0)
    node.apply(mine, other, BreakLock("l"))
    assert (seen[-1].owned, seen[-1].lost) == ((), (("lock", "l", 7),))
    node.apply(mine, BreakLock("l"))
    assert (seen[-1].owned, seen[-1].lost) == ((("lock", "l", 7, 5),), ())


def test_watchers_share_the_snapshot_of_a_large_map(node):
    keys = [f"{number:05}" for number in range(2 * PART_KEYS + 1)]
    node.apply(*(PutKey("m", key, b"1") for key in keys))
    first = watch(node, WatchMap("m", None, sliced=True))
    node.apply(Delete("m", keys[0]))
    second = watch(node, WatchMap("m", None, sliced=True))
    assert len(node.bulk) == 1
    for seen, later in ((first, ()), (second, ((keys[0], None, len(keys) + 1, False),))):
        assert [row[0] for part in seen[:3] for row in msgpack.unpackb(part.rows)] == keys
        assert (seen[3].snapshot, seen[3].part, seen[3].changes, seen[3].revision) == (True, 3, later, len(keys) + len(later))
    (whole,) = watch(node, WatchMap("m", None))  # as for HTTP, and for a process of version 0.1.0
    assert [row[0] for row in whole.changes] == keys[1:]


def test_a_watch_gets_nothing_while_the_node_replays_its_log(node):
    node.ahead = 3
    seen = watch(node, WatchMap("m", None, sliced=True))
    for value in (b"1", b"2", b"3"):
        assert seen == []
        node.ahead -= 1
        node.apply(PutKey("m", "k", value))
        node.run(0.5)
    assert seen[0].changes == (("k", b"3", 3, False),)


def test_a_copy_that_never_had_a_quorum_has_an_infinite_age():
    node = Driven(leader="")
    seen = watch(node, WatchMap("m", None, sliced=True))
    node.run(2)
    assert [(message.snapshot, message.confirmed) for message in seen] == [(True, -math.inf)]


def test_a_copy_gets_no_younger_while_the_node_is_behind(node):
    seen = watch(node, WatchMap("m", None, sliced=True))
    node.run(2)
    assert len(seen) == 5
    node.ahead = 1
    node.run(20)
    assert len(seen) == 5
    assert msgpack.unpackb(node.ask(StateRead("age", pack(()), consistency="local")).get(timeout=0)) == pytest.approx(20)

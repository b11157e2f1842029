"""The parts of the gossip core: timeouts, suspicion, broadcasts, health."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.actors.membership.members import Awareness, Members, Peer, Suspicion
from coterie.actors.membership.outbox import PART_BYTES, Broadcasts
from coterie.actors.membership.settings import GossipSettings
from coterie.proto.gossip_codec import encode_message
from coterie.proto.gossip_messages import DEAD, Alive, User

LAN = GossipSettings()


@pytest.mark.parametrize(("n", "least"), [(1, 4.0), (10, 4.0), (11, 4.164), (32, 6.02), (100, 8.0), (1000, 12.0)])
def test_suspicion_timeout_equals_that_of_go(n, least):
    assert LAN.suspicion_bounds(n) == (pytest.approx(least), pytest.approx(6 * least))


@pytest.mark.parametrize(("n", "wanted"), [(1, 0), (2, 0), (3, 0), (4, 2), (100, 2)])
def test_confirmations_are_required_only_if_enough_members_can_give_them(n, wanted):
    assert LAN.confirmations_wanted(n) == wanted


@pytest.mark.parametrize(("n", "limit"), [(1, 4), (9, 4), (10, 8), (99, 8), (100, 12), (1000, 16)])
def test_retransmit_limit_equals_that_of_go(n, limit):
    assert LAN.retransmit_limit(n) == limit


@pytest.mark.parametrize(("n", "every"), [(1, 30), (32, 30), (33, 60), (64, 60), (65, 90), (129, 120), (1000, 180)])
def test_push_pull_interval_equals_that_of_go(n, every):
    assert LAN.push_pull_every(n) == every


@pytest.mark.parametrize(("wanted", "deadlines"), [(2, [24, 11.381, 4]), (3, [24, 14, 8.15, 4]), (0, [4])])
def test_each_confirmation_shortens_the_suspicion_timeout(wanted, deadlines):
    suspicion = Suspicion("m0", wanted, 4.0, 24.0, 0.0)
    seen = [suspicion.deadline]
    for i in range(1, wanted + 1):
        assert suspicion.confirm(f"m{i}")
        seen.append(suspicion.deadline)
    assert seen == pytest.approx(deadlines, abs=0.0015)
    assert not suspicion.confirm("one too many")


def test_only_new_accusers_confirm_a_suspicion():
    suspicion = Suspicion("m0", 3, 4.0, 24.0, 0.0)
    assert not suspicion.confirm("m0")
    assert suspicion.confirm("m1")
    assert not suspicion.confirm("m1")
    assert suspicion.confirmations == 1


@given(st.lists(st.integers(-9, 9)))
def test_awareness_score_stays_in_its_bounds(deltas):
    awareness = Awareness(8)
    for delta in deltas:
        awareness.apply(delta)
        assert 0 <= awareness.score <= 7
    assert awareness.scale(1.0) == awareness.score + 1


def user(text, size=10):
    return User(text.encode().ljust(size))


def test_newer_broadcast_about_a_member_replaces_the_older():
    queue = Broadcasts(encode_message)
    queue.add("m1", user("old"))
    queue.add("m1", user("new"))
    assert queue.take(1000, 4) == [user("new")]


def test_broadcast_is_sent_as_often_as_the_limit_says():
    queue = Broadcasts(encode_message)
    queue.add("m1", user("rumour"))
    assert [len(queue.take(1000, 4)) for _ in range(6)] == [1, 1, 1, 1, 0, 0]
    assert len(queue) == 0


def test_broadcasts_are_ordered_by_transmissions_then_size_then_age():
    queue = Broadcasts(encode_message)
    queue.add("told", user("told"))
    queue.take(1000, 9)
    for name, size in (("short", 10), ("long", 40), ("newer", 10)):
        queue.add(name, user(name, size))
    assert queue.take(1000, 9) == [user("long", 40), user("newer"), user("short"), user("told")]


@given(st.lists(st.integers(0, 300), max_size=600), st.integers(0, 1400), st.integers(0, 255))
def test_broadcasts_fit_the_space_and_the_number_of_parts(sizes, room, parts):
    queue = Broadcasts(encode_message)
    for i, size in enumerate(sizes):
        queue.add(f"m{i}", User(bytes(size)))
    taken = queue.take(room, 4, parts)
    assert len(taken) <= parts
    assert sum(len(encode_message(message)) + PART_BYTES for message in taken) <= room
    if sizes and parts and room >= max(sizes) + 1 + PART_BYTES:
        assert taken


def table(count, seed=0):
    members = Members(Peer(Alive(1, "me", "10.0.0.1", 1), 0.0), random.Random(seed))
    for i in range(count):
        members.add(Peer(Alive(1, f"m{i}", "10.0.0.2", i + 1), 0.0))
    return members


@given(st.integers(1, 40), st.integers(0, 2**32))
def test_round_robin_probes_every_member_within_two_rounds(count, seed):
    members = table(count, seed)
    met = [members.next_to_probe().name for _ in range(2 * count)]
    assert set(met) == {f"m{i}" for i in range(count)}
    assert max(met.count(name) for name in met) <= 3


@given(st.integers(0, 10), st.integers(0, 6), st.integers(0, 2**32))
def test_helpers_are_distinct_eligible_and_as_many_as_possible(count, wanted, seed):
    """Go's memberlist sometimes finds no helper in clusters of three."""
    members = table(count, seed)
    if count:
        members.get("m0").move(DEAD, 1.0)
    chosen = members.choose(wanted, lambda peer: peer.present)
    assert len({peer.name for peer in chosen}) == len(chosen) == min(wanted, max(count - 1, 0))
    assert not {"me", "m0"} & {peer.name for peer in chosen}


def test_dead_members_are_forgotten_after_their_time():
    members = table(3)
    members.get("m1").move(DEAD, 50.0)
    assert members.forget(before=50.0) == 0
    assert members.forget(before=50.1) == 1
    assert members.get("m1") is None
    assert {members.next_to_probe().name for _ in range(4)} == {"m0", "m2"}

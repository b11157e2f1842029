"""Probing members and answering probes.

The test plays the other members and advances the clock.
"""

from __future__ import annotations

import pytest

from coterie.actors.membership.effects import MemberRefuted, MemberSuspected, PeerFailed
from coterie.actors.membership.settings import GossipSettings
from coterie.proto.gossip_messages import ALIVE, DEAD, LEFT, SUSPECT, Ack, Alive, Dead, IndirectPing, Nack, Ping, Suspect
from tests.support.cores.membership import ME, Bench, address, alive


def first_ping(bench):
    bench.run(1.0)
    return [ping for ping in bench.sent(Ping) if ping.seq_no][-1]  # pings to suspected or dead members have the number 0


def test_ping_contains_its_target_and_source():
    ping = first_ping(Bench(1))
    assert ping == Ping(1, "m1", *ME, "me")


def test_ack_in_time_ends_the_probe():
    bench = Bench(2)
    bench.hear(Ack(first_ping(bench).seq_no))
    bench.run(0.9)
    assert not bench.sent(IndirectPing)
    assert not bench.stream_pings
    assert bench.core.health == 0


def test_missing_ack_starts_indirect_pings_and_a_stream_ping():
    bench = Bench(5)
    ping = first_ping(bench)
    bench.run(0.499)
    assert not bench.sent(IndirectPing)
    bench.run(0.001)
    asked = bench.sent(IndirectPing)
    assert asked == [IndirectPing(ping.seq_no, *address(ping.node), ping.node, True, *ME, "me")] * 3
    helpers = {packet.node for packet in bench.packets if any(isinstance(m, IndirectPing) for m in packet.messages)}
    assert len(helpers) == 3
    assert ping.node not in helpers
    (stream,) = bench.stream_pings
    assert (stream.ip, stream.port, stream.ping) == (*address(ping.node), ping)
    assert stream.timeout == pytest.approx(0.5)


def test_member_without_an_ack_is_suspected_after_the_interval_and_then_dead():
    bench = Bench(2)
    ping = first_ping(bench)
    bench.run(0.999)
    assert bench.member(ping.node).state == ALIVE
    bench.run(0.001)
    assert bench.member(ping.node).state == SUSPECT
    assert bench.happened(MemberSuspected)[0].accuser == "me"
    bench.run(3.99)
    assert bench.member(ping.node).state == SUSPECT
    bench.run(0.01)
    assert bench.member(ping.node).state == DEAD
    assert bench.happened(PeerFailed)[0].accuser == "me"
    assert Dead(1, ping.node, "me") in bench.sent(Dead)


@pytest.mark.parametrize("when", [0.2, 0.7])
def test_late_or_indirect_ack_prevents_suspicion(when):
    bench = Bench(2)
    ping = first_ping(bench)
    bench.run(when)
    bench.hear(Ack(ping.seq_no))
    bench.run(0.99 - when)
    assert not bench.happened(MemberSuspected)


def test_ack_only_over_tcp_prevents_suspicion_and_is_counted():
    bench = Bench(1)
    ping = first_ping(bench)
    bench.run(0.6)
    bench.core.stream_pinged(ping.seq_no, True)
    bench.run(0.4)
    assert not bench.happened(MemberSuspected)
    assert bench.core.counters["probe_only_over_stream"] == 1


def test_helpers_without_a_nack_lower_the_own_health():
    silent, nacked = Bench(4), Bench(4)
    for bench in (silent, nacked):
        ping = first_ping(bench)
        bench.run(0.6)
        for _ in range(3):
            if bench is nacked:
                bench.hear(Nack(ping.seq_no))
        bench.run(0.4)
        assert bench.happened(MemberSuspected)
    assert silent.core.health == 3
    assert nacked.core.health == 0


def test_low_health_extends_the_probe():
    bench = Bench(1)
    bench.hear(Suspect(1, "me", "m1"))
    assert bench.core.health == 1
    first_ping(bench)
    bench.run(1.9)
    assert not bench.happened(MemberSuspected)
    bench.run(0.1)
    assert bench.happened(MemberSuspected)


def test_ping_of_a_suspect_contains_the_suspicion():
    bench = Bench(1)
    bench.hear(Suspect(1, "m1", "m9"))
    bench.run(1.0)
    packet = next(p for p in bench.packets if any(isinstance(m, Ping) for m in p.messages))
    assert packet.messages[:2] == (Ping(1, "m1", *ME, "me"), Suspect(1, "m1", "me"))


@pytest.mark.parametrize("seed", range(10))
def test_suspect_is_asked_again_before_it_is_declared_dead(seed):
    """Gossip chooses its targets at random, so a refutation may reach all members but this one."""
    bench = Bench(9, seed=seed)
    bench.hear(*(Suspect(1, "m9", accuser) for accuser in ("m1", "m2", "m3")))
    answered = 0
    while bench.member("m9").state == SUSPECT and Suspect(1, "m9", "me") not in bench.sent(Suspect, to=address("m9")):
        bench.run(0.1)
        pings = bench.sent(Ping)
        bench.hear(*(Ack(ping.seq_no) for ping in pings[answered:]))
        answered = len(pings)
    assert bench.member("m9").state == SUSPECT


def test_member_repeats_its_refutation_for_an_accuser_that_has_missed_it():
    bench = Bench(3)
    bench.hear(Suspect(1, "me", "m1"))
    bench.run(5.0)
    bench.forget()
    bench.hear(Suspect(1, "me", "m1"))
    bench.run(1.0)
    assert Alive(2, "me", *ME, b"") in bench.sent(Alive)


def test_suspect_that_refutes_is_alive_again():
    bench = Bench(1)
    bench.hear(Suspect(1, "m1", "m9"))
    bench.hear(alive("m1", 2))
    assert bench.member("m1").state == ALIVE
    assert bench.happened(MemberRefuted)
    bench.run(0.5)
    assert not bench.happened(PeerFailed)


@pytest.mark.parametrize("name", ["", "me"])
def test_ping_is_acknowledged_to_the_source_it_names(name):
    bench = Bench()
    bench.hear(Ping(42, name, "10.7.7.7", 77, "m7"))
    (packet,) = bench.packets
    assert (packet.ip, packet.port, packet.messages[0]) == ("10.7.7.7", 77, Ack(42))


def test_ping_without_a_source_is_acknowledged_to_its_sender():
    bench = Bench()
    bench.hear(Ping(42), source=("10.8.8.8", 88))
    assert (bench.packets[0].ip, bench.packets[0].port) == ("10.8.8.8", 88)


def test_ping_for_another_member_is_ignored():
    bench = Bench()
    bench.hear(Ping(42, "somebody", "10.7.7.7", 77, "m7"))
    assert not bench.packets
    assert bench.core.counters["ping_for_another"] == 1


def test_ping_from_a_dead_member_is_answered_with_the_suspicion():
    bench = Bench(2)
    bench.hear(Dead(1, "m1", "m2"))
    bench.forget()
    bench.hear(Ping(5, "me", *address("m1"), "m1"))
    assert bench.packets[0].messages[:2] == (Ack(5), Suspect(1, "m1", "me"))


def test_relayed_ping_has_its_own_number_and_its_ack_the_original_one():
    bench = Bench()
    bench.hear(IndirectPing(900, *address("m2"), "m2", True, *address("m1"), "m1"))
    relayed = bench.sent(Ping, to=address("m2"))[0]
    assert relayed == Ping(1, "m2", *ME, "me")
    bench.hear(Ack(relayed.seq_no))
    assert bench.sent(Ack, to=address("m1")) == [Ack(900)]
    bench.run(1.0)
    assert not bench.sent(Nack)


@pytest.mark.parametrize("nack", [True, False])
def test_relay_without_an_ack_sends_a_nack_on_request(nack):
    bench = Bench()
    bench.hear(IndirectPing(900, *address("m2"), "m2", nack, *address("m1"), "m1"))
    bench.run(0.499)
    assert not bench.sent(Nack)
    bench.run(0.001)
    assert bench.sent(Nack, to=address("m1")) == [Nack(900)] * nack


def test_number_of_relays_is_limited():
    bench = Bench(max_relays=3)
    for i in range(5):
        bench.hear(IndirectPing(i, *address("m2"), "m2", True, *address("m1"), "m1"))
    assert bench.core.counters["relay_limit"] == 2


def test_late_acks_are_counted_and_ignored():
    bench = Bench(1)
    bench.hear(Ack(77), Nack(78))
    bench.core.stream_pinged(79, True)
    assert (bench.core.counters["ack_late"], bench.core.counters["nack_late"]) == (1, 1)


def test_paused_process_does_not_suspect_the_others():
    bench = Bench(3)
    bench.hear(Suspect(1, "m1", "m2"))
    ping = first_ping(bench)
    bench.now += 30.0
    bench.core.tick(bench.now)
    bench.collect()
    assert bench.core.counters["stalls"] == 1
    assert not bench.happened(PeerFailed)
    bench.hear(alive("m1", 2), Ack(ping.seq_no))
    bench.run(0.9)
    assert {member.state for member in bench.core.members()} == {ALIVE}


def test_idle_core_has_few_deadlines():
    bench = Bench()
    bench.run(10.0)
    ticks = 0
    while bench.core.deadline() <= 200.0:
        bench.core.tick(bench.core.deadline())
        ticks += 1
    assert ticks <= 200


def test_checksum_is_requested_only_from_members_that_support_it():
    bench = Bench()
    bench.hear(Alive(1, "old", "10.0.1.2", 7946, b"", bytes((1, 4, 2, 0, 0, 0))))
    bench.hear(alive("m1"))
    bench.run(2.5)
    assert {packet.node: packet.crc for packet in bench.packets} == {"old": False, "m1": True}


def test_unknown_member_that_pings_is_asked_for_its_state():
    bench = Bench(1)
    stranger = ("10.0.1.7", 7946)
    bench.hear(Ping(1, "me", *stranger, "m7"), source=stranger)
    assert bench.push_pulls == [stranger]
    bench.hear(Ping(2, "me", *stranger, "m7"), Ping(3, "me", "10.0.1.8", 7946, "m8"), source=stranger)
    assert len(bench.push_pulls) == 1, "at most one per probe interval, and only with the sender of the packet"
    bench.forget()
    bench.now += 1.0
    bench.hear(Ping(4, "me", *address("m1"), "m1"), source=address("m1"))
    bench.hear(Ping(5, "", *stranger, "m7"), source=stranger)
    bench.hear(Ping(6, "me", "10.0.1.8", 7946, "m8"), source=stranger)
    assert not bench.push_pulls


def test_dead_member_is_pinged_every_second_so_that_it_can_return():
    bench = Bench(1)
    bench.hear(Dead(1, "m1", "m9"))
    bench.forget()
    bench.run(5.0)
    assert 4 <= len(bench.sent(Ping, to=address("m1"))) <= 5
    assert bench.sent(Ping, to=address("m1"))[0].source_node == "me"
    bench.hear(Ack(0))
    assert "ack_late" not in bench.core.counters


def test_returning_member_gets_the_state_with_members_that_left():
    bench = Bench(3, probe_interval=3600.0, push_pull_interval=3600.0)
    bench.hear(Dead(1, "m1", "m3"), Dead(1, "m2", "m2"))
    bench.hear(alive("m1", 2))
    bench.forget()
    bench.run(GossipSettings().reconnect_interval)
    assert bench.push_pulls == [address("m1")]
    assert {state.name: state.state for state in bench.core.push_pull_state()}["m2"] == LEFT
    bench.run(5 * GossipSettings().reconnect_interval)
    assert len(bench.push_pulls) == 1, "once per return"


def test_few_members_of_a_large_cluster_dial_a_returning_one():
    bench = Bench(199, probe_interval=3600.0, push_pull_interval=3600.0)
    bench.hear(*(Dead(1, f"m{n}", "m0") for n in range(1, 200)))
    bench.hear(*(alive(f"m{n}", 2) for n in range(1, 200)))
    bench.forget()
    bench.run(100 * GossipSettings().reconnect_interval)
    assert 1 <= len(bench.push_pulls) <= 15, "about a twentieth of the members in each interval"


def answer_only_over_tcp(bench, probes):
    """Let the only member answer so many probes over TCP alone. Returns the last ping."""
    for _ in range(probes):
        bench.forget()
        while not bench.stream_pings:
            bench.run(0.1)
        ping = bench.stream_pings[0].ping
        bench.core.stream_pinged(ping.seq_no, True)
        bench.run(0.55)
    return ping


def test_three_probes_in_a_row_that_only_tcp_answers_show_blocked_udp():
    bench = Bench(1)
    answer_only_over_tcp(bench, 2)
    assert bench.core.without_udp() == ()
    answer_only_over_tcp(bench, 1)
    assert bench.core.without_udp() == (("m1", address("m1")),)
    bench.hear(Ack(bench.sent(Ping)[-1].seq_no))
    assert bench.core.without_udp() == ()


def test_member_whose_packets_are_only_late_has_no_blocked_udp():
    bench = Bench(1)
    for _ in range(5):
        late = answer_only_over_tcp(bench, 1)
        assert bench.core.without_udp() == ()
        bench.hear(Ack(late.seq_no))


@pytest.mark.parametrize("end", ["leaves", "dies"])
def test_blocked_udp_is_forgotten_with_its_member(end):
    bench = Bench(1)
    answer_only_over_tcp(bench, 3)
    if end == "leaves":
        bench.hear(Dead(1, "m1", "m1"))
    bench.run(3.0)
    assert bench.core.without_udp() == ()
    bench.hear(alive("m1", 5))
    assert bench.core.without_udp() == ()

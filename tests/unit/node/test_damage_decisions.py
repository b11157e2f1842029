"""When a damaged node may leave, and what follows from a suspicion."""

from __future__ import annotations

import pytest

from coterie import StorageError
from coterie.node.fitness import NO_HEALTHY_QUORUM, SOLE_VOTER, Signs, judge, repair_obstacle
from coterie.node.messages import DamageFound
from coterie.node.suspicion import Suspicions


@pytest.mark.parametrize(
    ("voters", "sound", "obstacle"),
    [
        ("a", "b", SOLE_VOTER),
        ("ab", "ab", NO_HEALTHY_QUORUM),
        ("abc", "bc", ""),
        ("abc", "abx", NO_HEALTHY_QUORUM),
        ("abcde", "cde", ""),
        ("b", "b", ""),
        ("", "", NO_HEALTHY_QUORUM),
    ],
)
def test_a_node_leaves_only_if_the_sound_voters_form_a_quorum(voters, sound, obstacle):
    assert repair_obstacle("a", list(voters), set(sound)) == obstacle


def test_a_node_stays_while_the_quorum_needs_a_voter_that_lags():
    assert repair_obstacle("a", list("abc"), set("bc"), {"c"}).startswith("c is still catching up")
    assert repair_obstacle("a", list("abcde"), set("bcde"), {"a", "c"}) == ""


def test_a_damaged_node_that_must_stay_is_ready_and_tells_the_others():
    fitness = judge(Signs(damage="a row"))
    assert (fitness.cause, fitness.may_lead, fitness.meta()) == (None, True, {"damaged": "1"})
    assert not judge(Signs(damage="a row", better_leader="b")).may_lead


def test_a_thousand_failures_of_a_rule_cause_one_check_and_one_alert():
    verdicts, reports = [{"replication buffer": "a row"}, {}], []
    suspicions = Suspicions(verdicts.pop, reports.append)
    assert not any(suspicions.settle("put failed") for _ in range(1000))
    assert [report.kind for report in reports] == ["rule_failed"]
    assert suspicions.settle("purge failed") == {"replication buffer": "a row"}
    assert reports[1:] == [DamageFound("replication buffer", "a row")]


def test_a_killed_check_proves_neither_damage_nor_its_absence():
    def killed():
        raise StorageError("killed")

    reports = []
    suspicions = Suspicions(killed, reports.append)
    for _ in range(2):
        with pytest.raises(StorageError, match="could not be checked"):
            suspicions.settle("put failed")
    suspicions.found_intact()
    assert suspicions.settle("put failed") == {}
    assert "could not be checked" in reports[0].text

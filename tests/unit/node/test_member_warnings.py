"""A member sends its warnings seldom, and the leader shows them for a limited time."""

from __future__ import annotations

from coterie.actors.errors import Unreachable
from coterie.actors.runtime import LightFuture
from coterie.node.warnings import (
    MOST_CHARACTERS,
    MOST_WARNINGS,
    RECENT,
    REPEAT,
    VALID,
    MemberWarnings,
    Problems,
    WarningSender,
)
from coterie.proto.warning_kinds import PART_ENDED
from coterie.transport.logs import Log


def sender(error=None):
    calls = []

    def send(address, warnings, failed):
        calls.append((address, warnings))
        call = LightFuture()
        call.fail(error) if error else call.set(True)
        return call

    return WarningSender(send), calls


def test_a_healthy_member_calls_each_leader_once_even_if_that_fails() -> None:
    reports, calls = sender(Unreachable("down"))
    for now in range(100):
        reports.update(["a:1" if now < 50 else "b:1"], 1, [], False, now)
    assert calls == [("a:1", ()), ("b:1", ())]


def test_warnings_are_sent_when_they_change_and_repeated_while_they_last() -> None:
    reports, calls = sender()
    for now, warnings in ((0, [PART_ENDED("x")]), (1, [PART_ENDED("x")]), (REPEAT, [PART_ENDED("x")]), (REPEAT + 1, []), (100, [])):
        reports.update(["a:1"], 1, warnings, False, now)
    assert [warnings for _, warnings in calls] == [("x",), ("x",), ()]


def test_a_report_expires_unless_the_member_has_failed() -> None:
    kept = MemberWarnings()
    kept.take("n2", [PART_ENDED("slow")], False, 0.0)
    kept.take("n3", [PART_ENDED("broken")], True, 0.0)
    assert kept.warnings({"n2", "n3"}, (), 1.0) == ["n2 reports: slow", "n3 reports: broken"]
    assert kept.warnings({"n2", "n3"}, (), VALID) == ["n3 reports: broken"]
    assert kept.warnings({"n2", "n3"}, (), RECENT) == []


def test_the_leader_omits_former_members_and_its_own_warnings() -> None:
    kept = MemberWarnings()
    kept.take("n2", [PART_ENDED("two clusters"), PART_ENDED("slow")], False, 0.0)
    kept.take("gone", [PART_ENDED("broken")], True, 0.0)
    assert kept.warnings({"n2"}, ("two clusters",), 1.0) == ["n2 reports: slow"]
    kept.take("n2", [], False, 2.0)
    assert kept.warnings({"n2"}, (), 3.0) == []


def test_a_report_is_limited_and_can_be_encoded() -> None:
    reports, calls = sender()
    reports.update(["a:1"], 1, [PART_ENDED("\udcff" + "x" * 5000)] * 50, False, 0.0)
    ((_, sent),) = calls
    assert len(sent) == MOST_WARNINGS and sent[-1].startswith("41 more warnings")
    assert sent[0].startswith("\\udcffx") and len(sent[0]) == MOST_CHARACTERS


def test_a_problem_ends_at_its_time() -> None:
    measured = {}
    problems = Problems(Log("coterie.test"), measured.__setitem__)
    problems.set("killed", "it was killed", until=10.0)
    assert (problems.warnings(9.0), measured) == (["it was killed"], {"killed": True})
    assert (problems.warnings(10.0), measured) == ([], {"killed": False})

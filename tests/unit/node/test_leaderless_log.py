"""When a node logs what to do about a lost quorum."""

from __future__ import annotations

import time
from unittest.mock import MagicMock

import pytest

from coterie.actors.membership.messages import Member, MembershipView
from coterie.actors.quorum.topology import Observed
from coterie.actors.raft.messages import RaftView, ServerView
from coterie.node.status import NO_LEADER_REMEDY, StatusReporter
from coterie.node.warnings import RecentWarnings


@pytest.mark.parametrize(("meta", "quiet", "logged"), [({}, 5, 30), ({"stopping": "1"}, 280, 330)], ids=["failed", "stopped"])
def test_voters_that_stay_away_cause_one_warning_with_the_remedy(
    caplog: pytest.LogCaptureFixture, meta: dict[str, str], quiet: int, logged: int
) -> None:
    others = (Member(name, f"{name}:7946", meta, "failed") for name in ("n2", "n3"))
    observed = Observed(
        "n1",
        RaftView(servers=tuple(ServerView(name, f"{name}:9520", "voter") for name in ("n1", "n2", "n3"))),
        MembershipView(members=(Member("n1", "n1:7946", {"cluster": "c1"}, "alive"), *others)),
    )
    reporter = StatusReporter(MagicMock(), observed, {}, {}, MagicMock(RecentWarnings), MagicMock())
    start = time.monotonic()
    counts = []
    for second in range(600):
        reporter._check_leader(start + second)
        counts.append(caplog.text.count(NO_LEADER_REMEDY))
    assert (counts[quiet], counts[logged], counts[-1]) == (0, 1, 1)

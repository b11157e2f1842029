"""How hashicorp/raft and memberlist behave in our known failures.

The situations are those of docs/internals/known-failures.md.

`tests/interop/go/originals` runs the nodes in one process, with the newest releases. If a test fails here, the original has changed: update its row.
The tests that the row names first show how our nodes behave.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable
from typing import Any

import pytest

from tests.interop.support import BUILD_TIMEOUT, SOURCES, build_programs

pytestmark = [pytest.mark.go, pytest.mark.long, pytest.mark.timeout(400)]

Original = Callable[[str], dict[str, Any]]


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Original:
    """Return a function that runs a situation and returns the findings."""
    build_programs()  # skips the tests without Go
    program = tmp_path_factory.mktemp("originals") / "originals"
    environment = os.environ | {"CGO_ENABLED": "0", "GOWORK": "off"}
    command = ["go", "build", "-o", str(program), "./originals"]
    built = subprocess.run(command, cwd=SOURCES, env=environment, capture_output=True, text=True, timeout=BUILD_TIMEOUT, check=False)
    assert built.returncode == 0, built.stderr

    def run(situation: str) -> dict[str, Any]:
        ran = subprocess.run([program, situation], capture_output=True, text=True, timeout=300, check=False)
        assert ran.returncode == 0, ran.stderr[-4000:]
        found: dict[str, Any] = json.loads(ran.stdout)
        print(f"{situation}: {found}")
        return found

    return run


def test_a_hashicorp_raft_leader_with_a_hanging_disk_stays_leader_and_commits_nothing(original: Original) -> None:
    """hashicorp/raft 503, 612, 614, 666.

    Its heartbeats still arrive, so no follower campaigns, and clients wait for their commands for ever.
    """
    found = original("hang")
    assert found["election_timeouts"] == 5
    assert found["deposed"] is False, "all three servers report it as the leader"
    assert found["terms_passed"] == 0
    assert found["silence"] < 1, "the followers received heartbeats all the time"
    assert found["committed"] is False
    assert found["answered"] is False, "the timeout of Apply covers only the queue, not the result"


def test_a_hashicorp_raft_follower_with_a_conflicting_entry_repeats_the_same_snapshot(original: Original) -> None:
    """hashicorp/raft 697.

    It keeps its own entry at the end of the snapshot, refuses the following ones, and gets the same snapshot again.
    """
    found = original("diverged")
    assert found["first_six"] == [found["snapshot"]] * 6
    assert found["installed"] > 6
    assert found["caught_up"] is False


def test_hashicorp_raft_compacts_the_entries_that_a_follower_needs_after_its_snapshot(original: Original) -> None:
    """hashicorp/raft 212.

    consul 9609: with few trailing logs, each snapshot ends before the log begins, as long as the leader writes and compacts.
    """
    found = original("slow")
    first, *later = found["first_six"]
    assert first == found["snapshot"]
    assert later == [first + 20 * round_ for round_ in range(1, 6)], "the follower needs each snapshot that was taken meanwhile"
    assert found["caught_up"] is True, "the follower catches up when the writes stop"


def test_a_restarted_hashicorp_memberlist_member_stays_dead_for_members_that_remember_more(original: Original) -> None:
    """memberlist 311, 345.

    It does not learn about the accusation until one of its push/pulls happens to reach an accuser.
    """
    found = original("restart")
    assert found["a_sees_b"] is True and found["b_sees_c"] is True
    assert found["b_stays_dead_to_c"] is True
    assert found["back_after_push_pull"] is True


def test_one_message_with_the_highest_incarnation_removes_a_hashicorp_memberlist_member(original: Original) -> None:
    """memberlist 358: its refutation wraps around to incarnation 0.

    It is missing until the others forget it (GossipToTheDeadTime).
    """
    found = original("highest")
    assert found["evicted"] is True
    assert found["b_sees_both"] is True, "the member itself sees no problem"
    assert found["back_after_push_pulls"] is False
    assert found["back_after_it_was_forgotten"] is True

"""A gossip cluster of hashicorp/memberlist nodes and ours.

Each sees the others join, change, fail and leave.

The Go nodes use their LAN defaults, so all their streams and large packets are compressed. Their event delegate does not distinguish failures
from leaves, so `believes` reads the states from a push/pull.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from coterie.proto.gossip_messages import ALIVE, DEAD, LEFT
from tests.interop.gossip_steps import all_see_all, meta_of, wait_for
from tests.interop.our_gossip import GossipPeer
from tests.interop.support import LinePeer, believes

pytestmark = [pytest.mark.go, pytest.mark.long, pytest.mark.timeout(300)]

StartGo = Callable[..., LinePeer]
StartOurs = Callable[..., GossipPeer]

FAILURE = 20.0  # seconds for the probe, the suspicion (4 s, more on a busy machine) and the gossip


def test_go_members_and_ours_see_each_other_and_new_metadata(go_member: StartGo, our_member: StartOurs) -> None:
    goes = [go_member(name, meta_of(name)) for name in ("g1", "g2")]
    ours = [our_member("o1", meta_of("o1"), goes[0].address)]
    goes[1].ask("join", addrs=[ours[0].address])
    ours.append(our_member("o2", meta_of("o2"), goes[1].address))
    all_see_all([*goes, *ours], 5)

    goes[0].ask("meta", meta='{"new":"go"}')
    for watcher in (goes[1], *ours):
        wait_for(watcher, "update", "g1", '{"new":"go"}')
    largest = '{"new":"' + "x" * 502 + '"}'
    assert len(largest) == 512
    ours[0].set_meta(largest)
    for watcher in (*goes, ours[1]):
        wait_for(watcher, "update", "o1", largest)
    assert set(believes(goes[0]).values()) == {ALIVE}


@pytest.mark.parametrize("kind", ["go", "ours"])
def test_both_kinds_report_a_killed_member_as_failed(
    kind: str, go_member: StartGo, our_member: StartOurs, our_member_process: Callable[..., LinePeer]
) -> None:
    go = go_member("g1", meta_of("g1"))
    ours = our_member("o1", meta_of("o1"), go.address)
    if kind == "go":
        doomed = go_member("doomed", meta_of("doomed"))
        doomed.ask("join", addrs=[go.address])
    else:
        doomed = our_member_process("doomed", meta_of("doomed"), go.address)
    for watcher in (go, ours):
        wait_for(watcher, "join", "doomed", meta_of("doomed"))
    wait_for(go, "join", "o1")
    ours.wait_for("join", "g1")

    doomed.kill()
    for watcher in (go, ours):
        wait_for(watcher, "failed", "doomed", within=FAILURE)
    assert not ours.reported("leave", "doomed") and ours.members()["doomed"].state == "failed"
    assert believes(go) == {"g1": ALIVE, "o1": ALIVE, "doomed": DEAD}


def test_both_kinds_report_a_leave_of_either_kind(go_member: StartGo, our_member: StartOurs) -> None:
    go, leaving_go = go_member("g1", meta_of("g1")), go_member("g2", meta_of("g2"))
    ours, leaving_ours = our_member("o1", meta_of("o1"), go.address), our_member("o2", meta_of("o2"), go.address)
    leaving_go.ask("join", addrs=[go.address])
    all_see_all([go, ours, leaving_go, leaving_ours], 5)

    leaving_ours.leave()
    wait_for(go, "leave", "o2")
    wait_for(ours, "leave", "o2")
    leaving_go.ask("leave", timeout=5)
    wait_for(go, "leave", "g2")
    wait_for(ours, "leave", "g2")
    assert not ours.reported("failed", "g2") and not ours.reported("failed", "o2")
    assert {name: ours.members()[name].state for name in ("g1", "g2", "o2")} == {"g1": "alive", "g2": "left", "o2": "left"}
    assert believes(go) == {"g1": ALIVE, "o1": ALIVE, "g2": LEFT, "o2": LEFT}


def test_a_restarted_go_member_is_accepted_again(go_member: StartGo, our_member: StartOurs) -> None:
    """It restarts with incarnation 1, while the others remember a higher one."""
    ours = our_member("o1", meta_of("o1"))
    go = go_member("g1", meta_of("g1"))
    go.ask("join", addrs=[ours.address])
    go.ask("meta", meta='{"life":"1"}')
    ours.wait_for("update", "g1", '{"life":"1"}')

    go.kill()
    ours.wait_for("failed", "g1", within=FAILURE)
    mark = ours.mark()
    again = go_member("g1", '{"life":"2"}', go.address)
    again.ask("join", addrs=[ours.address])
    ours.wait_for("join", "g1", '{"life":"2"}', since=mark)
    wait_for(again, "join", "o1", meta_of("o1"))
    assert believes(again) == {"g1": ALIVE, "o1": ALIVE}

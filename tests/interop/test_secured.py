"""Go servers and ours with TLS and a gossip key, each as client and server.

Peers without a certificate or key are refused.
"""

from __future__ import annotations

import base64
from collections.abc import Callable
from pathlib import Path

import attrs
import pytest

from coterie.actors.errors import Unreachable
from coterie.actors.membership.messages import GetMembership, MembershipView
from coterie.proto.gossip_security import Security
from coterie.transport.tls import Tls
from tests.interop.gossip_steps import all_see_all, meta_of
from tests.interop.our_gossip import GossipPeer
from tests.interop.our_raft import RaftPeer
from tests.interop.raft_steps import agree, apply, lead, new_leader
from tests.interop.support import LinePeer, PeerError
from tests.support.authority import NAMES, Authority, Files
from tests.support.waiting import eventually

pytestmark = [pytest.mark.go, pytest.mark.long, pytest.mark.timeout(300)]

KEY = bytes(range(32))
BLUE = Security(b"blue", (KEY,))


class Certificates:
    """Certificates of servers by name.

    With `with_ids` they contain the server's id, which our servers verify; otherwise ours skip the check.
    """

    def __init__(self, directory: Path, with_ids: bool) -> None:
        self.directory, self.authority, self.with_ids = directory, Authority(), with_ids

    def _files(self, name: str) -> Files:
        return Files(self.directory / name, self.authority.pem, self.authority.issue(name, names=None if self.with_ids else NAMES))

    def directory_of(self, name: str) -> str:
        self._files(name)
        return str(self.directory / name)

    def tls(self, name: str) -> Tls:
        settings = attrs.evolve(self._files(name).settings, node_id=name if self.with_ids else "")
        return Tls(settings, name, watch=False)


@pytest.fixture(params=[True, False], ids=["certificates with ids", "opt-out"])
def certificates(tmp_path: Path, request: pytest.FixtureRequest) -> Certificates:
    return Certificates(tmp_path, request.param)


def test_a_quorum_of_go_servers_and_ours_replicates_over_tls(
    go_server: Callable[..., LinePeer], our_server: Callable[..., RaftPeer], certificates: Certificates
) -> None:
    first, second = (go_server(name, certificates.directory_of(name)) for name in ("g1", "g2"))
    ours = our_server("o1", tls=certificates.tls("o1"))
    lead(first)
    first.ask("voter", node="g2", addr=second.address)
    first.ask("voter", node="o1", addr=ours.address)
    commands = apply(first, "a", 500)
    agree([first, second, ours], commands)

    marks = {"g2": second.mark()}
    first.kill()
    leader = new_leader([second, ours], marks)
    commands += apply(leader, "b", 100)
    agree([second, ours], commands)


def test_our_server_leads_a_go_server_over_tls(
    go_server: Callable[..., LinePeer], our_server: Callable[..., RaftPeer], certificates: Certificates
) -> None:
    ours = our_server("o1", bootstrap=True, tls=certificates.tls("o1"))
    ours.leads()
    go = go_server("g1", certificates.directory_of("g1"))
    ours.add("g1", go.address)
    commands = apply(ours, "a", 500)
    agree([ours, go], commands)
    plain = our_server("plain")
    with pytest.raises(Unreachable, match="no Raft server 'plain' answers there"):
        ours.add("plain", plain.address, within=5)


def test_a_go_member_with_the_gossip_key_and_label_joins_our_cluster(
    go_member: Callable[..., LinePeer], our_member: Callable[..., GossipPeer]
) -> None:
    go = go_member("g1", meta_of("g1"), key=base64.b64encode(KEY).decode(), label="blue")
    ours = our_member("o1", meta_of("o1"), go.address, BLUE)
    all_see_all([go, ours], 10)
    other = our_member("x", meta_of("x"), go.address, Security(b"blue", (bytes(32),)))
    unlabelled = go_member("g2", meta_of("g2"))
    eventually(lambda: view(other).counters.get("seed_unreached", 0) > 0, "the Go member refuses a member with another key", within=20)
    with pytest.raises(PeerError):
        unlabelled.ask("join", addrs=[ours.address])
    assert view(ours).counters["streams of strangers: no label"] > 0
    assert set(ours.members()) == {"o1", "g1"}
    assert {member["node"] for member in go.ask("members")["members"]} == {"o1", "g1"}


def view(peer: GossipPeer) -> MembershipView:
    found: MembershipView = peer.ref.ask(GetMembership(), timeout=5)
    return found

"""Drive the Raft servers of both languages, and compare their logs."""

from __future__ import annotations

from collections.abc import Sequence

from tests.interop.our_raft import RaftPeer
from tests.interop.support import LinePeer, ShownEntry, from_go, from_ours

Peer = LinePeer | RaftPeer


def go_leads(peer: LinePeer, within: float = 10.0, since: int = 0) -> None:
    peer.wait_for("role", lambda line: line["role"] == "Leader", within=within, since=since)


def lead(peer: LinePeer) -> LinePeer:
    peer.ask("bootstrap")
    go_leads(peer)
    return peer


def batch(prefix: str, count: int) -> list[bytes]:
    return [f"{prefix}-{number}".encode() for number in range(count)]


def apply(leader: Peer, prefix: str, count: int) -> list[bytes]:
    """Commit `count` commands through `leader`, and return them."""
    if isinstance(leader, LinePeer):
        leader.ask("apply", prefix=prefix, count=count)
    else:
        indexes = leader.propose(batch(prefix, count))
        assert indexes == list(range(indexes[0], indexes[0] + count))
    return batch(prefix, count)


def wait_applied(peer: Peer, command: bytes) -> None:
    if isinstance(peer, LinePeer):
        peer.wait_for("applied", lambda line: from_go([line])[0].data == command)
    else:
        peer.wait_command(command)


def applied(peer: Peer) -> list[ShownEntry]:
    return from_go(peer.said("applied")) if isinstance(peer, LinePeer) else from_ours(peer.commands())


def log_of(peer: Peer, last: int) -> list[ShownEntry]:
    return from_go(peer.ask("log")["entries"])[:last] if isinstance(peer, LinePeer) else from_ours(peer.stored(last))


def agree(peers: Sequence[Peer], commands: list[bytes]) -> None:
    """Check that all servers applied exactly `commands` and have equal logs."""
    for peer in peers:
        wait_applied(peer, commands[-1])
    first, *others = peers
    wanted = applied(first)
    assert [entry.data for entry in wanted] == commands
    last = wanted[-1].index
    log = log_of(first, last)
    assert [entry.index for entry in log] == list(range(1, last + 1))
    for peer in others:
        assert applied(peer) == wanted, peer.name
        assert log_of(peer, last) == log, peer.name


def new_leader(peers: Sequence[Peer], marks: dict[str, int]) -> Peer:
    """Return the new leader when all `peers` know it.

    For Go servers, only events after their mark count.
    """
    names = {peer.name for peer in peers}
    known = set()
    for peer in peers:
        if isinstance(peer, LinePeer):
            known.add(peer.wait_for("leader", lambda line: line["node"] in names, since=marks[peer.name])["node"])
        else:
            known.add(peer.wait_view(lambda view: view.leader_id in names).leader_id)
    assert len(known) == 1, known
    return next(peer for peer in peers if peer.name in known)

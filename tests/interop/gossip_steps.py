"""Wait for what the gossip members of both languages report."""

from __future__ import annotations

import time

from tests.interop.our_gossip import GossipPeer
from tests.interop.support import LinePeer

Member = LinePeer | GossipPeer


def meta_of(name: str) -> str:
    return f'{{"mgmt":"{name}.test:17946"}}'


def wait_for(watcher: Member, kind: str, name: str, meta: str | None = None, *, within: float = 10.0, since: int = 0) -> None:
    """Wait until `watcher` reports a join, update, failure or leave of `name`.

    Go nodes report failures as leaves.
    """
    if isinstance(watcher, GossipPeer):
        watcher.wait_for(kind, name, meta, within=within, since=since)
        return
    kind = "leave" if kind == "failed" else kind
    watcher.wait_for(kind, lambda line: line["node"] == name and meta in (None, line["meta"]), within=within, since=since)


def all_see_all(members: list[Member], within: float) -> None:
    deadline = time.monotonic() + within
    for watcher in members:
        for other in members:
            if other is not watcher:
                wait_for(watcher, "join", other.name, meta_of(other.name), within=max(0.0, deadline - time.monotonic()))

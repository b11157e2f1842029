"""The request with which a Raft server sends a snapshot."""

from __future__ import annotations

from coterie.proto.raft_codec import encode_configuration
from coterie.proto.raft_messages import OWN_SNAPSHOT, Configuration, Header, Server, SnapshotRequest

ME, YOU = Header("n1", "127.0.0.1:1"), Header("n2", "127.0.0.1:2")
CONFIG = encode_configuration(Configuration((Server("n1", "127.0.0.1:1"),)))


def request(size: int, version: int = OWN_SNAPSHOT) -> SnapshotRequest:
    return SnapshotRequest(ME, 3, 7, 1, CONFIG, 1, size, snapshot_version=version)

"""Finds replicas whose archive is not the leader's.

Only the leader uploads. So a replica with another setting expects a copy that doesn't exist.
"""

from __future__ import annotations

import hashlib

from coterie.actors.quorum.topology import META_ARCHIVE, Observed
from coterie.proto import warning_kinds
from coterie.proto.status_warnings import StatusWarning


def archive_meta(url: str) -> dict[str, str]:
    """Return the metadata for gossip, which has no room for a whole URL."""
    return {META_ARCHIVE: hashlib.sha256(url.rstrip("/").encode()).hexdigest()[:8]} if url else {}


def mismatch_warnings(url: str, observed: Observed) -> list[StatusWarning]:
    """Return a warning if this node has the archive `url`, and its leader doesn't."""
    leader = next((member for member in observed.membership.members if member.id == observed.topology.leader_id), None)
    if not url or leader is None or leader.id == observed.me:
        return []
    theirs = leader.meta.get(META_ARCHIVE)
    if theirs == archive_meta(url)[META_ARCHIVE]:
        return []
    text = (
        f"{observed.me} has the archive {url}, but nothing is uploaded there, because the leader {leader.id} has "
        f"{'another one' if theirs else 'none'}; give all replicas the same COTERIE_ARCHIVE, and version 0.11.0 or later"
    )
    return [warning_kinds.ARCHIVE_DIFFERS(text)]

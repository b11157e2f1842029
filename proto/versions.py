"""Tells which releases may share a cluster with this one, and refuses the rest."""

from __future__ import annotations

import re
from typing import Final

from coterie.proto.formats import FORMATS, OLDEST_PEER

OLDEST_RELEASE: Final = FORMATS[OLDEST_PEER].release


def _minor(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d{1,9}", version[:40])[:2]))


def is_unsupported(version: str) -> bool:
    """Return whether a node, worker or client of this version is too old a peer."""
    return _minor(version) < _minor(OLDEST_RELEASE)


def release_of(form: int) -> str:
    """Return the release whose newest format of the log is `form`."""
    return FORMATS[max(form, min(FORMATS))].release


def unsupported(peer: str, version: str, own_version: str) -> str:
    """Return the refusal of a peer, such as "the node n1", whose version is too old."""
    return (
        f"{peer} runs coterie {version:.40}, but {own_version} works only beside {OLDEST_RELEASE} or later; "
        f"upgrade all nodes, workers and clients to {OLDEST_RELEASE} first, or stop them all and then upgrade"
    )

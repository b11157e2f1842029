"""Deliberate bugs of founding, which the `founding` world must find.

Each comes with the promise that it breaks. See `tests.sim.bugs` for how to plant one.
"""

from __future__ import annotations

import math

import attrs

from coterie.actors.membership import replica_seeds
from coterie.actors.quorum import replicas
from coterie.actors.quorum.replicas import ReplicaFounding
from tests.sim.state.bugs import Patch


def silent_address_ignored() -> Patch:
    """Three replicas that find each other are enough, as with plain `bootstrap_expect`."""
    original = replicas._unanswered

    def unanswered(membership, group):
        return original(attrs.evolve(membership, seeds={"": replicas.THIS_NODE}), group)

    return replicas, "_unanswered", unanswered


def first_answer_trusted() -> Patch:
    """A replica doesn't wait for further DNS answers."""
    return replica_seeds, "SETTLE", 0.0


def only_the_last_answer_counts() -> Patch:
    """An address is forgotten as soon as one answer omits it."""
    return replica_seeds, "FORGET", 0.0


def stale_address_never_forgotten() -> Patch:
    """An address counts for ever."""
    return replica_seeds, "FORGET", math.inf


def groups_not_compared() -> Patch:
    """A replica follows a founder that knows fewer replicas than itself."""
    return ReplicaFounding, "_digest", lambda self, own, group: "same"


def promise_ends_with_the_founder() -> Patch:
    """A replica takes back its promise when gossip doesn't show the founder."""
    original = ReplicaFounding._is_outdated

    def is_outdated(self, group, digest):
        return original(self, group, digest) or self._founder.rpartition("#")[0] not in ("", self._me, *group)

    return ReplicaFounding, "_is_outdated", is_outdated


def promise_not_stored() -> Patch:
    """A restart ends a promise."""
    original = ReplicaFounding.__init__
    return ReplicaFounding, "__init__", lambda self, *given: original(self, *given[:4], "", *given[5:])


def met_cluster_forgotten() -> Patch:
    """A cluster counts only while one of its nodes is alive."""
    return replicas, "_cluster_among", lambda members: ""


BROKEN = {
    silent_address_ignored: "two clusters",
    first_answer_trusted: "two clusters",
    only_the_last_answer_counts: "two clusters",
    stale_address_never_forgotten: "liveness",
    groups_not_compared: "two clusters",
    promise_ends_with_the_founder: "two clusters",
    promise_not_stored: "two clusters",
    met_cluster_forgotten: "two clusters",
}
FOUNDING_BUGS = {bug.__name__: bug for bug in BROKEN}

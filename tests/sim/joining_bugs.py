"""Deliberate bugs of automatic quorum changes, which the `joining` world must find.

Each comes with the promise that it breaks. See `tests.sim.bugs` for how to plant one.
"""

from __future__ import annotations

from coterie.actors.quorum import readiness
from coterie.actors.quorum.manager import QuorumPolicy
from coterie.actors.quorum.readiness import Newcomer
from coterie.actors.raft import changes
from tests.sim.state.bugs import Patch


def promotion_counts_the_new_voter() -> Patch:
    """A promotion needs only a quorum of the old voters, so the new one can become indispensable."""
    return changes, "quorum", lambda voters: (voters + 1) // 2


def dead_voter_waits_for_a_promotion() -> Patch:
    """A dead voter stays until `min_voters` others exist, which no safe promotion can bring about."""
    original = QuorumPolicy._removals
    return QuorumPolicy, "_removals", lambda self, dead, voters, healthy, openings: original(self, dead, voters, healthy, 0)


def learner_ready_beside_two_voters() -> Patch:
    """A replica waits only for the removal of dead voters, and not for its own vote."""
    return readiness, "TOLERANT", 99


def restart_makes_ready() -> Patch:
    """A replica that has a log is ready when it has caught up."""
    original = Newcomer.__init__

    def init(self, me, min_voters, max_voters, returns=False):
        original(self, me, min_voters, max_voters, returns)
        if returns:
            self._obstacle = lambda *_: ""

    return Newcomer, "__init__", init


BROKEN = {
    promotion_counts_the_new_voter: "quorum",
    dead_voter_waits_for_a_promotion: "liveness",
    learner_ready_beside_two_voters: "readiness",
    restart_makes_ready: "readiness",
}
JOINING_BUGS = {bug.__name__: bug for bug in BROKEN}

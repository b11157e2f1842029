"""Keeps the leader of a test's cluster in place while a busy machine pauses its nodes.

With the default timeouts, a pause of half a second causes an election. A patient node waits longer for a *silent* peer.
It still notices a closed connection at once, and a cluster without a leader elects one as soon as ever.
This applies to nodes in pytest's process and in forks of the templates, unless a test sets one of the timeouts itself.
"""

from __future__ import annotations

import os
from typing import Any, Final

import attrs

from coterie.actors.raft import actor
from coterie.actors.raft.core import RaftCore
from coterie.actors.raft.settings import Settings
from coterie.proto.raft_messages import Server

VARIABLE: Final = "COTERIE_TEST_PATIENT"  # "1" during a patient test. The campaigns and benchmarks don't set it
TIMEOUTS: Final = {"lease_timeout": 4.0, "heartbeat_timeout": 4.0, "election_timeout": 2.0, "store_timeout": 6.0}
DEFAULTS: Final = Settings()


class PatientCore(RaftCore):
    def reset_election_timer(self) -> None:
        super().reset_election_timer()
        if self.leader is None:
            self.election_deadline = self.now + self.spread(DEFAULTS.heartbeat_timeout)


def _core(me: Server, settings: Settings, *others: Any, **named: Any) -> RaftCore:
    has_defaults = all(getattr(settings, name) == getattr(DEFAULTS, name) for name in TIMEOUTS)
    if has_defaults and os.environ.get(VARIABLE) == "1":
        return PatientCore(me, attrs.evolve(settings, **TIMEOUTS), *others, **named)
    return RaftCore(me, settings, *others, **named)


def install() -> None:
    """Let the nodes that start in this process follow `VARIABLE`."""
    actor.RaftCore = _core

"""Reports all damage of a running node, hands over, and leaves for repair.

`fitness` has the decisions. The repair itself is part of the next start: see `maintenance/repair.py`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from coterie.actors.messages import TransferLeadership
from coterie.actors.quorum.topology import Observed
from coterie.actors.runtime import LightFuture, run_in_thread
from coterie.node.fitness import lagging_members, repair_obstacle, sound_members, voting_members
from coterie.node.maintenance.live_steps import BUFFER, LOG
from coterie.node.maintenance.repair import REQUESTED, cannot_replace, describe_damage, drop_old_copies, lacks_room
from coterie.node.messages import DamageFound, DamageSuspected, SetProblem
from coterie.node.start import Components
from coterie.node.warnings import RECENT
from coterie.proto import warning_kinds

NOTICE: Final = 2.0  # A node waits this many seconds before it leaves, to hear of others that found damage at the same time.
RETRY_PAUSE: Final = 30.0  # After a start that could not repair the damage, the node waits this many seconds before it leaves again.
BACKLOG_PAUSE: Final = 1.0  # Two searches for unhandled records are this many seconds apart.
LAG_PAUSE: Final = 2.0  # Questions to the leader are this many seconds apart, and each answer may take as long.
HANDOVER_PAUSE: Final = 3.0  # Two attempts to hand the leadership over start this many seconds apart.


class DamageControl:
    """Runs in the supervisor's thread.

    Attributes:
        text: What is damaged, "" if nothing is.
        leaving: The same, but only while the others can do without this node.
        heirs: The voters that should lead instead of this node. They are sound, and have caught up.
    """

    def __init__(self, components: Components, observed: Observed, set_problem: Callable[[SetProblem], None]) -> None:
        self._components = components
        self._observed = observed
        self._set_problem = set_problem
        self.text = ""
        self.leaving = ""
        self.heirs: list[str] = []
        self._damage: dict[str, str] = {}
        self._warning = ""
        self._checking: LightFuture | None = None
        self._leave_at = time.monotonic() + RETRY_PAUSE if components.damage else -math.inf
        self._hand_over_at = -math.inf
        self._handover: LightFuture | None = None  # This is the last attempt to hand the leadership over.
        self._handovers = 0
        self._backlog: str | None = None  # This is the last answer to `FindBacklog`.
        self._search: LightFuture | None = None
        self._search_at = -math.inf
        # This was the commit index when the leader was first asked. It stays fixed, since busy followers always lag a little.
        self._goal = 0
        self._lagging: frozenset[str] = frozenset()  # These members lacked the entry `_goal` in the leader's last answer.
        self._question: LightFuture | None = None
        self._ask_at = -math.inf
        self._has_old_copies = bool(components.repair)
        if components.repair:
            files = "its files" if components.repair.endswith(REQUESTED) else "damaged files"
            set_problem(
                SetProblem(
                    "repaired",
                    warning_kinds.REPAIRED(f"{observed.me} has replaced {files}: {components.repair}"),
                    time.monotonic() + RECENT,
                )
            )
        for where, what in components.damage.items():
            self.found(DamageFound(where, what))

    def found(self, message: DamageFound) -> None:
        """Take proof of damage. Call `check` next."""
        if message.where in self._damage or not self._components.stores:
            return
        # The remedy is cut off, because it depends on the other nodes.
        self._damage[message.where] = message.what.partition(". To repair it")[0]
        self._components.suspicions.forget_checks()
        self.text = describe_damage(self._damage)
        self._leave_at = max(self._leave_at, time.monotonic() + NOTICE)
        self._components.note_damage(self._components.stores["raft" if message.where == LOG else "buffer"].path)

    def suspected(self, message: DamageSuspected) -> None:
        """Check the files in the background."""
        if BUFFER not in self._damage and (self._checking is None or self._checking.done):
            self._checking = run_in_thread(f"{self._observed.me}/damage", partial(self._components.suspicions.settle, *message))

    def obstacle_to_replacing(self) -> str:
        """Return why this host can't take a new copy of its files, or ""."""
        log = self._components.stores["raft"].path
        buffer = self._components.stores["buffer"].path
        return cannot_replace(buffer) or lacks_room([buffer, log], self._components.config.disk_reserve)

    def replace(self) -> None:
        """Treat the buffer as damaged, because an operator asks for that."""
        self._components.note_replacement()
        self.found(DamageFound(BUFFER, REQUESTED))

    def caught_up(self) -> None:
        if self._has_old_copies and not self._damage and not self._observed.raft.in_doubt:
            self._has_old_copies = False
            paths = [store.path for store in self._components.stores.values()]
            run_in_thread(f"{self._observed.me}/damage", partial(drop_old_copies, *paths))

    def check(self, now: float, restarts: bool) -> bool:
        """Do the next step. Returns whether the node should restart now.

        Args:
            restarts: Whether anything would start the node again.
        """
        if not self._damage:
            return False
        me, raft, topology = self._observed.me, self._observed.raft, self._observed.topology
        sound = sound_members(self._observed.membership.members) - raft.doubtful - raft.silent - {me}
        # A member outside the quorum knows only the leader. Its next start asks that for the voters.
        voters = [voter.id for voter in topology.voters] or [topology.leader_id]
        self._watch_lag(now)
        voting = voting_members(self._observed.membership.members) - raft.doubtful - raft.silent
        has_source = topology.leader_id and not sound.isdisjoint(voters)  # A voter whose state differs helps to commit, but sends no copy.
        obstacle = repair_obstacle(me, voters, voting if has_source else frozenset(), self._lagging)
        self._watch_backlog(now)
        obstacle = obstacle or self._disk_obstacle() or self._own_obstacle()
        self.heirs = sorted(sound.intersection(voters) - topology.foreign - self._lagging)
        self.leaving = "" if obstacle else self.text
        step = "It restarts to get a good copy" if restarts else "Restart its process, and it gets a good copy"
        warning = f"on {me}, {self.text}. " + (f"It keeps its files, because {obstacle}" if obstacle else step)
        if warning != self._warning:
            self._warning = warning
            self._set_problem(SetProblem("damaged", warning_kinds.DAMAGED(warning)))
        if obstacle:
            self._leave_at = max(self._leave_at, now + NOTICE)
        if topology.leads and self.heirs:
            self._hand_over(now)
        return restarts and now >= self._leave_at and self._backlog is not None

    def _hand_over(self, now: float) -> None:
        """Offer the leadership to each heir in turn, since one may refuse."""
        # An offer to a voter that is behind holds up all writes until it times out.
        awaits_first_lag = self._question is not None and not self._goal
        # Raft refuses a second offer, so its heir would lose its turn.
        is_offering = self._handover is not None and not self._handover.done
        if awaits_first_lag or is_offering or now < self._hand_over_at:
            return
        self._hand_over_at = now + HANDOVER_PAUSE
        self._handovers += 1
        self._handover = self._components.raft.ask(TransferLeadership(self.heirs[self._handovers % len(self.heirs)]), block=False)

    def _watch_lag(self, now: float) -> None:
        """Ask the leader which voters are behind. The next start asks again."""
        topology = self._observed.topology
        address = topology.grpc_addr.get(topology.leader_id, "")
        has_peers = len(topology.voters) > 1 and not topology.foreign_leader
        if self._question is None and now >= self._ask_at and address and has_peers:
            self._question = self._components.client.status(address, LAG_PAUSE)
        if self._question is not None and self._question.done:
            if self._question.error is None:
                status = self._question.get()
                self._goal = self._goal or status.commit_index
                self._lagging = lagging_members(status, self._goal)
            self._question = None
            self._ask_at = now + LAG_PAUSE

    def _watch_backlog(self, now: float) -> None:
        if self._search is None and now >= self._search_at:
            self._search = self._components.replication.find_backlog()
        if self._search is not None and self._search.done:
            if self._search.error is None and self._search.get() != self._backlog:
                self._backlog = self._search.get()
                self._components.note_backlog(bool(self._backlog))
            self._search = None
            self._search_at = now + BACKLOG_PAUSE

    def _disk_obstacle(self) -> str:
        if BUFFER in self._damage:
            return self.obstacle_to_replacing()
        return lacks_room([self._components.stores["raft"].path], self._components.config.disk_reserve)

    def _own_obstacle(self) -> str:
        if self._components.repair_failure:
            return f"the repair failed: {self._components.repair_failure}. Restart the node to try again"
        if self._backlog:
            return f"a handler still needs records of {self._backlog!r} that the other nodes may have dropped. Let it catch up"
        return ""

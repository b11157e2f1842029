"""Decides whether this node has caught up with the cluster since it started.

Until then the node is not ready, and a rolling restart waits. The goal is fixed when the node first learns the leader, so the node reaches
it under any load. It is the end of the Raft log or, for a node outside the quorum, the end of each topic. The handler and the shared state
must have applied their commands up to the goal, because reads depend on them. Published records may still wait.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from coterie.actors.handler_messages import AwaitCommands
from coterie.actors.messages import NO_LEADER, ClusterStatus
from coterie.actors.quorum.topology import Observed
from coterie.actors.replication.messages import CommandsUpTo
from coterie.actors.runtime import LightFuture, WhenDone, gather
from coterie.node.old_records import OldRecordsFinder
from coterie.node.start import Components
from coterie.proto.command import CHANNELS, COMMANDS_TOPIC, STATE_TOPIC

CHECK_EVERY: Final = 0.25  # A node outside the quorum checks its progress at this interval, in seconds.
PATIENCE: Final = 2.0  # The node waits this many seconds for the leader's answer.


class CatchUp:
    """Tracks the node's progress. Runs in the supervisor's thread.

    Args:
        changed: Called when `done` becomes true.
        log_applied: Called before that, at least once, when only the handler and the shared state may still be behind. Its argument
            is false on a node outside the quorum, which has the records but not the log.
    """

    def __init__(
        self,
        components: Components,
        observed: Observed,
        when_done: WhenDone,
        changed: Callable[[], None],
        log_applied: Callable[[bool], None] = lambda has_log: None,
    ) -> None:
        self._log_applied = log_applied
        self._components, self._observed, self._when_done, self._changed = components, observed, when_done, changed
        self.done = False
        self._check_at: float | None = None  # A node outside the quorum next asks the leader at this time.
        self._goal = 0  # This is the index of the last log entry that the node must apply.
        self._began: int | None = None  # This was the applied index when the node learned its first goal.
        # This dict maps a topic to the last sequence number that a node outside the quorum must have.
        self._last_seqs: dict[str, int] | None = None
        self._records = (0, 0)  # This pair holds the number of records that are missing now, and the number that were missing at first.
        self._asked_at = 0.0  # The node last asked the leader at this time.
        found = components.replication.set_old_records
        self._old = OldRecordsFinder(observed.me, components.client.clock, lambda: observed.topology, when_done, found)
        self._listed = False  # This flag is true if the leader has this node in its quorum.
        self._awaits_handler = False  # This flag is true if only the handler still has to apply commands.
        self._state_goal: int | None = None  # The shared state must apply the command with this number, once nothing else is missing.
        self._retry_at: float | None = None  # If the shared state has failed, the node asks it again at this time.

    @property
    def next_time(self) -> float | None:
        """When to call `on_wake`."""
        return min((when for when in (self._check_at, self._retry_at, self._old.next_time) if when is not None), default=None)

    def reason(self) -> str:
        """Return why this node has not caught up, "" if it has. Any thread may call this."""
        if self.done:
            return ""
        if not self._observed.topology.leader_id:
            return NO_LEADER
        if self._state_goal is not None:
            return "this node is catching up: it lacks the current tasks, stores and maps; if this lasts, see the warnings of its status"
        if self._awaits_handler:
            return "this node is catching up: its handler has not applied all commands yet"
        if self._listed and not self._goal:
            return "this node is catching up: it is in the leader's quorum, but has got no log yet; if this lasts, check its Raft address"
        left, total, what = *self._records, "records"
        if self._goal:
            applied = self._components.replication.applied[0]
            left, total, what = max(0, self._goal - applied), self._goal - min(self._began or 0, applied), "entries"
        if not left:
            return "this node is catching up: it has just learned who leads"
        return f"this node is catching up: {left:,} of {total:,} {what} are missing"

    def lacks_entries(self) -> bool:
        """Return whether this server may lack entries from before its start.

        Without a leader, this is true only for a server that has lost data.
        """
        raft = self._observed.raft
        # The doubt ends when the log has the entries. The node may apply them much later.
        behind = not self.done and bool(raft.leader_id) and self._components.replication.applied[0] < raft.catch_up_to
        return raft.in_doubt or behind

    def topology_changed(self) -> None:
        goal, topology = self._observed.raft.catch_up_to, self._observed.topology
        if self.done or not topology.leader_id:
            return
        if goal:
            self._old.begin(goal, {})
            if goal != self._goal:
                self._goal, self._awaits_handler = goal, False
                self._state_goal = None
                self._began = self._components.replication.applied[0] if self._began is None else self._began
                publisher = self._components.publisher
                counted = {channel: publisher.ask(CommandsUpTo(goal, channel), block=False) for channel in CHANNELS}
                self._when_done(gather([*counted.values()]), lambda _: self._applied(goal, counted))
        elif topology.in_quorum:
            return
        elif topology.foreign_leader:  # A go-cluster leader only streams new records, so there is nothing to catch up with.
            self._old.begin(0, {})
            self._finish()
        elif self._check_at is None:
            self._check_at = time.monotonic()

    def _applied(self, goal: int, counted: dict[str, LightFuture]) -> None:
        if goal == self._goal and all(asked.error is None for asked in counted.values()):
            self._log_applied(bool(self._goal))
            self._awaits_handler = True
            handled = self._components.replication.commands.ask(AwaitCommands(counted[COMMANDS_TOPIC].get()), block=False)
            # Go on even if the handler has stopped applying commands. The status reports that, and waiting would not solve it.
            self._when_done(handled, lambda _: self._await_state(goal, counted[STATE_TOPIC].get()))

    def _await_state(self, goal: int, command: int) -> None:
        if goal == self._goal:
            self._state_goal = command
            applied = self._components.replication.state.ask(AwaitCommands(command), block=False)
            self._when_done(applied, lambda _: self._state_answered(goal, applied))

    def _state_answered(self, goal: int, applied: LightFuture) -> None:
        if goal != self._goal or self._state_goal is None:
            return
        if applied.error is None:
            self._finish()
        else:  # The node tries again, because a snapshot may still replace the failed state.
            self._retry_at = time.monotonic() + CHECK_EVERY

    def _finish(self) -> None:
        if not self.done:
            self._log_applied(bool(self._goal))
            self.done, self._check_at = True, None
            self._changed()

    # -- a node outside the quorum --------------------------------------------------------------------------------------------

    def on_wake(self, now: float) -> None:
        self._old.on_wake(now)
        if self._retry_at is not None and self._retry_at <= now:
            self._retry_at = None
            if self._state_goal is not None:
                self._await_state(self._goal, self._state_goal)
        if self._check_at is None or now < self._check_at:
            return
        topology = self._observed.topology
        address = topology.grpc_addr.get(topology.leader_id, "")
        if self.done or self._goal or topology.in_quorum or not topology.leader_id:
            self._check_at = None
        elif address:
            self._asked_at, self._check_at = now, now + 2 * PATIENCE
            self._when_done(self._components.client.status(address, PATIENCE), self._leader_answered)
        else:
            self._check_at = now + CHECK_EVERY

    def _leader_answered(self, asked: LightFuture) -> None:
        if self._check_at is None:
            return
        now = time.monotonic()
        if asked.error is not None:
            self._check_at = now + CHECK_EVERY
            return
        # Ask rarely: with 100,000 topics, each answer costs the leader a second.
        self._check_at = now + max(CHECK_EVERY, 10 * (now - self._asked_at))
        status: ClusterStatus = asked.get(timeout=0)
        self._listed = any(each.id == self._observed.me and each.suffrage != "none" for each in status.members)
        if self._listed and not self._goal:
            self._state_goal = None
        if self._goal or self._listed:
            return  # A server with an empty disk must wait for its log, even if it has all records.
        retained = {topic.topic: topic.seq for topic in status.topics if topic.retained_from <= topic.seq}
        goal = retained if self._last_seqs is None else self._last_seqs
        self._old.begin(0, goal)
        # Drop the other topics, because their records can no longer arrive.
        self._last_seqs = {topic: seq for topic, seq in goal.items() if topic in retained}
        ends = self._components.replication.hub.ends()
        left = sum(max(0, seq + 1 - ends.get(topic, 1)) for topic, seq in self._last_seqs.items())
        self._records = left, max(left, self._records[1])
        if not left and self._state_goal is None:
            self._await_state(0, self._last_seqs.get(STATE_TOPIC, 0))

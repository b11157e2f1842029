"""Begins new formats of the log, and keeps back the commands that need them.

All nodes must apply each command by the same rules. So new rules begin at one command, which the leader proposes when they are wanted
and no member runs an earlier version: `UpgradeTasks` for format 6, `SetTaskPolicy` for 7, and `SetLimits` for 8.
Format 9 changes no rule, so it begins with the first actor, whose own node checks the versions. So do later formats with the
first command that needs them, unless the leader has begun them earlier with a `BeginFormat`. Format 14 begins without an actor too.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import attrs

from coterie.actors.errors import IF_BUSY, CoterieError, Indeterminate, InvalidRequest, NoQuorum, VersionMismatch, late_error
from coterie.actors.replication.formats import upgrade_first
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.proto.formats import FORMAT_5, FORMAT_6, FORMAT_7, FORMAT_8, FORMAT_9, FORMAT_14, NEWEST_FORMAT
from coterie.state.durable.commands import BEGIN_FORMAT, BeginFormat
from coterie.state.limits import SetLimits
from coterie.state.messages import StateCommand
from coterie.state.ports import Ports
from coterie.state.processes import Propose
from coterie.state.state import SharedState
from coterie.state.tasks.commands import AdvanceTasks, SetTaskPolicy, UpgradeTasks

PAUSE: Final = 0.5  # seconds between two attempts to begin the format
PATIENCE: Final = 2.0  # seconds for which the first commands of a cluster wait for the format, although they don't need it
POLICY: Final = SetTaskPolicy()  # of this version


class _Held(NamedTuple):
    message: StateCommand
    reply: LightFuture
    needs: int  # a format
    began: float
    deadline: float
    until: float


class TaskFormat:
    """Call `applied` after commands, and `check` at `wake_at`.

    `admit` proposes a request that has waited here, and raises CoterieError.
    """

    def __init__(
        self,
        node: str,
        state: SharedState,
        ports: Ports,
        propose: Propose,
        admit: Callable[[StateCommand, LightFuture], None],
        limits: SetLimits,
    ) -> None:
        self._node, self.state, self._ports, self._propose, self._admit = node, state, ports, propose, admit
        self._limits = limits  # from the settings of this node
        self._topology = Topology()
        self._quorum_since = -math.inf  # when the leadership last changed
        self._held: list[_Held] = []
        self._ask_at = self._upgrade_at = -math.inf
        self.wake_at = math.inf

    def set_topology(self, topology: Topology) -> None:
        if topology.quorum_state != self._topology.quorum_state:
            self._quorum_since = self._ports.now()
        self._topology = topology
        self.applied()

    def applied(self) -> None:
        if self._held or self._upgrade is not None:
            self.wake_at = -math.inf

    @property
    def _unknown(self) -> frozenset[str]:
        """The servers that may run an earlier version, which gossip can't tell."""
        topology = self._topology
        unknown = topology.servers - topology.makes.keys() - {self._node}
        # Without any task so far, this is no rolling upgrade of tasks, and a server that is down must not delay the first one.
        return unknown if self.state.tasks.used else unknown - topology.silent

    @property
    def _upgrade(self) -> UpgradeTasks | SetTaskPolicy | SetLimits | BeginFormat | None:
        """The command that this node should propose now."""
        tasks = self.state.tasks
        topology = self._topology
        if not topology.leads:
            return None
        if self.state.format >= FORMAT_7 and tasks.policy != POLICY:
            return POLICY
        if FORMAT_9 <= self.state.format < NEWEST_FORMAT and not self._unknown:
            for form in range(NEWEST_FORMAT, self.state.format, -1):
                if not topology.lacking(form):
                    return BEGIN_FORMAT[form]()
        if self.state.format >= FORMAT_8 and self.state.limits != self._limits:
            return self._limits
        if self.state.format >= FORMAT_8:
            # Without actors, the formats 9 to 13 bring nothing. Format 14 protects the rows of tasks, stores and maps.
            are_all_known = topology.servers <= {*topology.makes, self._node}
            may_protect = self.state.format == FORMAT_8 and are_all_known and not topology.lacking(FORMAT_14)
            return BEGIN_FORMAT[FORMAT_14]() if may_protect else None
        if not (tasks.used or tasks.wanted) or topology.lacking(FORMAT_6) or self._unknown:
            return None
        if topology.lacking(FORMAT_7):
            return UpgradeTasks() if self.state.format == FORMAT_5 else None
        if topology.lacking(FORMAT_8):
            return POLICY if self.state.format < FORMAT_7 else None
        return self._limits

    def warning(self) -> str:
        """Return a text if the leader's settings differ from those of this node, or ""."""
        ours = self._limits.backlog_bytes
        used = self.state.limits.backlog_bytes
        if self.state.format < FORMAT_8 or self._topology.leader_id in ("", self._node) or ours == used:
            return ""
        return f"the task queue has the leader's backlog_size of {used:,} bytes, but {self._node} has {ours:,}; set the same on all nodes"

    def hold(self, message: StateCommand, reply: LightFuture, needs: int, timeout: float) -> bool:
        """Keep a request for tasks back until the format has begun, if that is right.

        Args:
            needs: The first format that can express the request.

        Returns:
            False if the caller must propose it now.
        """
        possible = needs <= self.state.format
        if possible and (self.state.tasks.used or self._topology.lacking(FORMAT_6) or message.again):
            return False
        now = self._ports.now()
        patience = min(PATIENCE, timeout / 2) if possible else timeout
        self._held.append(_Held(message, reply, needs, now, now + timeout, now + patience))
        self.wake_at = -math.inf
        return True

    def check(self, now: float) -> None:
        self.wake_at = math.inf
        held, self._held = self._held, []
        for each in held:
            self._decide(each, now)
        if self._held:
            if now >= self._ask_at:  # the command has no effect, but shows the leader that tasks are wanted
                self._ask_at = now + PAUSE
                self._ports.when_done(self._propose(AdvanceTasks(0), None), partial(self._asked, tuple(self._held)))
            self.wake_at = min(self._ask_at, *(each.until for each in self._held))
        if (upgrade := self._upgrade) is not None:
            if now >= self._upgrade_at:
                self._upgrade_at = now + PAUSE
                self._propose(upgrade, None)
            self.wake_at = min(self.wake_at, self._upgrade_at)

    def _decide(self, held: _Held, now: float) -> None:
        topology = self._topology
        behind = topology.lacking(max(FORMAT_6, held.needs))
        begun = self.state.format >= max(FORMAT_6, held.needs)
        if held.needs >= FORMAT_9 and not begun and self.state.format >= FORMAT_8:
            begun = bool(topology.leader_id) and not (behind or self._unknown)
        has_had_quorum = topology.has_quorum and self._quorum_since <= held.began
        if now >= held.deadline and has_had_quorum and not self._unknown:
            is_sure = now - held.began >= topology.detection_time
            self._fail(held, late_error(f"nothing was changed within the deadline; {IF_BUSY}", is_sure=is_sure, reason="no_commit"))
        elif now >= held.deadline:
            names = ", ".join(sorted(self._unknown))
            why = f"the version of {names} is unknown; start that node, or remove it from the quorum" if names else "no leader answered"
            self._fail(held, NoQuorum(f"nothing was changed within the deadline: {why}", reason="no_leader"))
        elif begun or (held.needs == FORMAT_5 and (behind or now >= held.until)):
            try:
                self._admit(attrs.evolve(held.message, timeout=held.deadline - now), held.reply)
            except CoterieError as error:
                held.reply.fail(error)
        elif behind:
            kind = VersionMismatch if held.needs >= FORMAT_9 else InvalidRequest
            self._fail(held, kind(upgrade_first(behind, held.needs)))
        else:
            self._held.append(held)

    def _asked(self, held: tuple[_Held, ...], answer: LightFuture) -> None:
        if isinstance(answer.error, InvalidRequest):  # the leader knows a member without tasks
            for each in held:
                if each in self._held:
                    self._held.remove(each)
                    self._fail(each, answer.error)

    def _fail(self, held: _Held, error: CoterieError) -> None:
        if held.message.again:
            error = Indeterminate("the node restarted before it answered: the change may or may not take effect")
        held.reply.fail(error)

    def stop(self) -> None:
        held, self._held = self._held, []
        for each in held:
            self._fail(each, NoQuorum("the node is stopping; nothing was changed", reason="stopping"))

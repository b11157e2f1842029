"""Decides whether a follower has fallen too far behind to answer reads.

It measures what a read waits for: the time from the leader's naming of its last command until this node has applied that command.
It doesn't rely on the application's reads, because a load balancer sends none to an unready node.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from coterie.actors.commands.reads import LEADER_TIMEOUT
from coterie.actors.errors import NotLeader
from coterie.actors.quorum.topology import Observed
from coterie.actors.runtime import LightFuture, WhenDone
from coterie.actors.runtime.futures import refused
from coterie.node.messages import SetProblem
from coterie.node.start import Components
from coterie.proto import warning_kinds
from coterie.proto.command import CHANNELS

# All times are in seconds.
CHECK_EVERY: Final = 1.0
IDLE_PAUSE: Final = 5.0  # While its log stands still, the node asks the leader only this often.
LONGEST_STEP: Final = 2.0  # The time between two checks counts up to this limit, so that one pause of the process is no lag.
LIMIT_SHARE: Final = 0.8  # A node is behind once a read would need this share of `request_timeout`.
LEAST_LIMIT: Final = 4.0  # A shorter lag is common on a busy host, whatever `request_timeout` is.
RETURN_SHARE: Final = 0.25  # A node is ready again when its lag has stayed below this share of the limit for `STEADY`.
STEADY: Final = 5.0
MOST_PROBES: Final = 32  # A node that applies nothing keeps at most this many probes open.


class _Probe(NamedTuple):
    """A wait for a command that the leader has named at the time `began`."""

    began: float
    applied: LightFuture


class Lag:
    """The lag of one follower. Call `check` every `CHECK_EVERY` seconds.

    Args:
        timeout: The setting `request_timeout`.
        last_command(channel): Returns a future with the leader's `ReadFrom`.
        await_command(channel, command): Returns a future that is resolved when this node has applied the command.

    Attributes:
        reason: Why this node is unready, or "".
    """

    def __init__(
        self,
        timeout: float,
        last_command: Callable[[str], LightFuture],
        await_command: Callable[[str, int], LightFuture],
        when_done: WhenDone,
    ) -> None:
        self._limit = max(LEAST_LIMIT, LIMIT_SHARE * timeout)
        self._last_command, self._await_command, self._when_done = last_command, await_command, when_done
        self.reason = ""
        self._checked_at = math.inf
        self._time = 0.0  # This clock omits the pauses of the process. The probes and the two fields below use it.
        self._asked_at = self._slow_at = -math.inf
        self._applied = 0  # This node had applied this log entry when it last asked the leader.
        self._probes: list[_Probe] = []  # The oldest probe comes first.

    def check(self, now: float, applied: int) -> None:
        """Update `reason`, and ask the leader again.

        Args:
            applied: The index of the last applied log entry.
        """
        self._time += min(max(0.0, now - self._checked_at), LONGEST_STEP)
        self._checked_at = now
        self._probes = [probe for probe in self._probes if not probe.applied.done]
        lag = self._time - self._probes[0].began if self._probes else 0.0
        if lag > RETURN_SHARE * self._limit:
            self._slow_at = self._time
        if lag >= self._limit:
            self.reason = (
                f"this node is too far behind to answer reads: it needs more than {self._limit:g} s to apply a command. "
                "It is unready until it has caught up; check its CPU limit, its disk and its handler of commands, or lower the load"
            )
        elif self._time - lag >= self._slow_at + STEADY:  # The open probes don't count, because they may still turn out slow.
            self.reason = ""
        is_idle = applied == self._applied and self._time < self._asked_at + IDLE_PAUSE
        if not is_idle and len(self._probes) < MOST_PROBES:
            self._applied, self._asked_at = applied, self._time
            for channel in CHANNELS:
                self._when_done(self._last_command(channel), partial(self._answered, channel))

    def _answered(self, channel: str, question: LightFuture) -> None:
        if question.error is None:  # A leader that doesn't answer says nothing about this node's lag.
            self._probes.append(_Probe(self._time, self._await_command(channel, question.get().commands)))

    def reset(self) -> None:
        """Forget the lag, because this node leads or has another fault."""
        self.reason = ""
        self._probes = []


class LagWatch:
    """Measures the `Lag` of this node, and warns. Runs in the supervisor's thread."""

    def __init__(self, components: Components, observed: Observed, when_done: WhenDone, report: Callable[[SetProblem], None]) -> None:
        self._components, self._observed, self._report = components, observed, report
        self._lag = Lag(components.config.request_timeout, self._last_command, components.replication.await_command, when_done)
        self._check_at = 0.0

    @property
    def reason(self) -> str:
        """Why this node is unready, or "". Any thread may read it."""
        return self._lag.reason

    def _last_command(self, channel: str) -> LightFuture:
        topology = self._observed.topology
        if not topology.leader_id or topology.foreign_leader:
            return refused(NotLeader())
        return self._components.replication.last_command(channel, topology.leader_id, LEADER_TIMEOUT)

    def check(self, now: float, has_caught_up: bool) -> None:
        """Update `reason`. `has_caught_up` refers to the node's start."""
        if now < self._check_at:
            return
        self._check_at = now + CHECK_EVERY
        before, fitness = self.reason, self._components.fitness
        # The leader stays ready, because a bulk job can leave all followers behind.
        leads = self._observed.topology.leader_id == self._observed.me
        if leads or not has_caught_up or fitness.sickness or fitness.signs.failed:
            self._lag.reset()
        else:
            self._lag.check(now, self._components.replication.applied[0])
        if self.reason != before:
            self._report(SetProblem("node_behind", warning_kinds.NODE_BEHIND(self.reason)))

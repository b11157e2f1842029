"""Begins the formats of the log, and holds back the requests that need them.

All nodes must apply each command by the same rules, so a format begins with an entry of the log. A new or restored cluster may be in
an earlier format than `OLDEST_PEER`. A node then takes it there before it proposes anything else. The leader begins each later format
once all members read it. A cluster that has never used the shared state gets no entry.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import attrs

from coterie import __version__
from coterie.actors.commands.proposals import MAX_WAITING
from coterie.actors.errors import IF_BUSY, CoterieError, Indeterminate, NoQuorum, Overloaded, VersionMismatch, late_error
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.proto.formats import FORMAT_8, FORMATS, NEWEST_FORMAT, OLDEST_PEER
from coterie.proto.versions import release_of, unsupported
from coterie.state.commands import Command
from coterie.state.durable.commands import BEGIN_FORMAT
from coterie.state.limits import SetLimits
from coterie.state.messages import StateCommand
from coterie.state.ports import Ports
from coterie.state.state import SharedState
from coterie.state.tasks.commands import SetTaskPolicy

PAUSE: Final = 0.5  # At least this many seconds pass before the node proposes the same command again.
TIMEOUT: Final = 5.0  # A proposal may take this many seconds if no request waits for it.
POLICY: Final = SetTaskPolicy()  # A leader of this version gives tasks this policy.


class _Held(NamedTuple):
    message: StateCommand
    reply: LightFuture
    needs: int  # The request waits for this format.
    began: float
    deadline: float


class FormatGate:
    """Call `applied` after commands, and `check` at `wake_at`.

    Args:
        propose: Proposes a command with a timeout in seconds, whatever the format is. Returns the future of its result.
        admit: Proposes a request that has waited here. Raises CoterieError.
        limits: The limits from the settings of this node.
    """

    def __init__(
        self,
        node: str,
        state: SharedState,
        ports: Ports,
        propose: Callable[[Command, float], LightFuture],
        admit: Callable[[StateCommand, LightFuture], None],
        limits: SetLimits,
    ) -> None:
        self._node = node
        self.state = state
        self._ports = ports
        self._propose = propose
        self._admit = admit
        self._limits = limits
        self._topology = Topology()
        self._quorum_since = -math.inf  # The leadership last changed at this time.
        self._unknown_since = math.inf  # The version of some server has been unknown since this time.
        self._format = state.format  # The held requests were last compared with this format.
        self._held: list[_Held] = []
        # This is true once the node has applied one of the commands below. Until then, its format may be that of a log that it replays.
        self._has_caught_up = False
        self._proposed: Command | None = None  # The latest command that was proposed here.
        self._repeat_at = -math.inf
        self._under_way_until: float | None = None  # The deadline of that proposal, or None once it has an answer.
        self.wake_at = math.inf

    def set_topology(self, topology: Topology) -> None:
        if topology.quorum_state != self._topology.quorum_state:
            self._quorum_since = self._ports.now()
        self._topology = topology
        self._unknown_since = min(self._unknown_since, self._ports.now()) if self._unknown else math.inf
        self._release()
        self.applied()

    def applied(self) -> None:
        # The held requests pass at once, so that no later request overtakes them.
        if self.state.format != self._format:
            self._format = self.state.format
            self._release()
        if self._under_way_until is None and self._next_command() is not None:
            self.wake_at = -math.inf

    def warning(self) -> str:
        """Return a text if the leader's settings differ from those of this node, or ""."""
        ours = self._limits.backlog_bytes
        used = self.state.limits.backlog_bytes
        if self.state.format < OLDEST_PEER or self._topology.leader_id in ("", self._node) or ours == used:
            return ""
        return f"the task queue has the leader's backlog_size of {used:,} bytes, but {self._node} has {ours:,}; set the same on all nodes"

    # -- requests ---------------------------------------------------------------------------------------------------------------

    def lets_pass(self, needs: int) -> bool:
        """Return whether a request that needs this format may go to the log now."""
        # The first command of a format after `OLDEST_PEER` begins that format.
        return needs <= self.state.format or (self.state.format >= OLDEST_PEER and self._all_read(needs))

    def hold(self, message: StateCommand, reply: LightFuture, needs: int, timeout: float) -> None:
        """Keep a request back until `lets_pass` is true, for up to `timeout` seconds."""
        now = self._ports.now()
        held = _Held(message, reply, needs, now, now + timeout)
        if len(self._held) >= MAX_WAITING:
            text = f"{MAX_WAITING} changes wait on this node, which is the limit; nothing was changed. Send fewer at once"
            _fail(held, Overloaded(text, reason="queue_full"))
        elif self._topology.lacking(needs):
            _fail(held, _mismatch(self._topology, needs))
        elif needs > OLDEST_PEER and now >= self._unknown_since + TIMEOUT:
            # Gossip would have found a server that runs. Each registration of an actor makes such a request, so it must not wait.
            _fail(held, NoQuorum(f"nothing was changed: {self._describe_unknown()}", reason="no_leader"))
        else:
            self._held.append(held)
            self.wake_at = min(self.wake_at, held.deadline)
            self.applied()

    def stop(self) -> None:
        for each in self._take(lambda each: True):
            _fail(each, NoQuorum("the node is stopping; nothing was changed", reason="stopping"))

    def _take(self, is_wanted: Callable[[_Held], bool]) -> list[_Held]:
        taken = [each for each in self._held if is_wanted(each)]
        self._held = [each for each in self._held if not is_wanted(each)]
        return taken

    def _release(self) -> None:
        now = self._ports.now()
        for each in self._take(lambda each: self.lets_pass(each.needs)):
            if now >= each.deadline:
                _fail(each, self._too_late(each, now))
                continue
            try:
                self._admit(attrs.evolve(each.message, timeout=each.deadline - now), each.reply)
            except CoterieError as error:
                each.reply.fail(error)
        for each in self._take(lambda each: bool(self._topology.lacking(each.needs))):
            _fail(each, _mismatch(self._topology, each.needs))

    def _too_late(self, held: _Held, now: float) -> CoterieError:
        topology = self._topology
        if held.needs > OLDEST_PEER and self._unknown:
            why = self._describe_unknown()
        elif topology.has_quorum and self._quorum_since <= held.began:
            is_sure = now - held.began >= topology.detection_time
            return late_error(f"nothing was changed within the deadline; {IF_BUSY}", is_sure=is_sure, reason="no_commit")
        else:
            why = f"no leader answered{topology.in_no_quorum}{topology.full_disks}"
        return NoQuorum(f"nothing was changed within the deadline: {why}", reason="no_leader")

    # -- commands that begin a format -------------------------------------------------------------------------------------------

    @property
    def _unknown(self) -> frozenset[str]:
        """The servers whose version gossip doesn't tell, because they are away."""
        return self._topology.unknown_servers - {self._node}

    def _describe_unknown(self) -> str:
        return f"the version of {', '.join(sorted(self._unknown))} is unknown; start that node, or remove it from the quorum"

    def _all_read(self, form: int) -> bool:
        return self._topology.all_read(form, self._node)

    def _newest_common(self) -> int:
        """Return the newest format that all members are known to read."""
        return next((form for form in range(NEWEST_FORMAT, OLDEST_PEER, -1) if self._all_read(form)), OLDEST_PEER)

    def _next_command(self) -> Command | None:
        """Return the command that this node should propose now."""
        state = self.state
        leads = self._topology.leads
        if state.format < OLDEST_PEER:
            # A server that is away doesn't delay this, since every supported version reads the format.
            is_wanted = bool(self._held) or (leads and state.revision > 0)
            if not is_wanted or self._topology.lacking(OLDEST_PEER):
                return None
            # The rules refuse a `BeginFormat` until a `SetLimits` has begun format 8. A follower tries it first all the same: if the
            # follower is only behind, its own limits must not replace those of the leader.
            needs_limits = state.format < FORMAT_8 and (leads or self._has_caught_up)
            return self._limits if needs_limits else BEGIN_FORMAT[self._newest_common()]()
        if not leads:
            return None
        if state.tasks.policy != POLICY:
            return POLICY
        if state.limits != self._limits:
            return self._limits
        if state.format < NEWEST_FORMAT and state.format < (form := self._newest_common()):
            return BEGIN_FORMAT[form]()
        return None

    def check(self, now: float) -> None:
        # A proposal's own error knows the cause best, so the requests that last as long as the proposal wait for its answer.
        until = math.inf if self._under_way_until is None else self._under_way_until
        for each in self._take(lambda each: each.deadline <= now and each.deadline < until):
            _fail(each, self._too_late(each, now))
        first_deadline = min((each.deadline for each in self._held), default=math.inf)
        self.wake_at = first_deadline if first_deadline < until else math.inf
        if self._under_way_until is not None or (command := self._next_command()) is None:
            return
        if type(command) is type(self._proposed) and now < self._repeat_at:
            self.wake_at = min(self.wake_at, self._repeat_at)
            return
        self._proposed = command
        self._repeat_at = now + PAUSE
        self._under_way_until = until = first_deadline if self._held else now + TIMEOUT
        self.wake_at = math.inf
        self._ports.when_done(self._propose(command, until - now), partial(self._answered, until))

    def _answered(self, until: float, answer: LightFuture) -> None:
        self._under_way_until = None
        self.wake_at = -math.inf
        error = answer.error
        if error is None:
            self._has_caught_up = True
        elif isinstance(error, CoterieError) and not isinstance(error, Indeterminate) and self.state.format < OLDEST_PEER:
            # An error before the deadline is a refusal, which each request would have got too.
            now = self._ports.now()
            for each in self._take(lambda each: now < until or each.deadline <= now):
                _fail(each, error)


def _fail(held: _Held, error: CoterieError) -> None:
    if held.message.again:
        error = Indeterminate("the node restarted before it answered: the change may or may not take effect")
    held.reply.fail(error)


def _mismatch(topology: Topology, form: int) -> VersionMismatch:
    """Return the error for a request in a format that some members lack."""
    if unfit := topology.lacking(OLDEST_PEER):
        node = min(unfit)
        return VersionMismatch(f"nothing was changed: {unsupported(f'the node {node}', release_of(topology.reads[node]), __version__)}")
    release = FORMATS[form].release
    return VersionMismatch(
        f"some nodes run a version of coterie before {release} ({', '.join(sorted(topology.lacking(form)))}); "
        f"nothing was changed: upgrade all nodes first, to {release} or later"
    )

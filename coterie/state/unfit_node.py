"""Moves tasks and turns away from a node that can't apply the log.

Such a node can still propose. It takes all slots from its workers, since tasks would otherwise wait for them until their lease ends.
It tells the holders of turns that these are lost. And it raises the revision, so that the leases of grants which it never sees end soon.
A node that has lost the leader can do none of that, so the leader also takes the turns of classes from it, and from a slow one.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final, NamedTuple

from coterie.actors.commands.progress import CommandProgress
from coterie.actors.replication.messages import Topology
from coterie.state.commands import BeginTerm, BreakLock, Command
from coterie.state.durable.messages import KEYS
from coterie.state.durable.replies import ActorRecord
from coterie.state.locks import LockRequest
from coterie.state.ownership import Owned
from coterie.state.ports import Ports
from coterie.state.positions import PREFIX
from coterie.state.processes import Propose
from coterie.state.state import SharedState
from coterie.state.tasks.commands import Work

DELAY: Final = 1.0  # seconds in which gossip shows whether the other disks have filled up too
REPEAT: Final = 3.0  # seconds between two checks while the node is unfit
LEADER_REPEAT: Final = 0.5  # the same on the leader, while another node is unfit or slow
STAY: Final = 60.0  # seconds for which a turn stays on a slow node to which it has returned
STAY_AFTER_FAILURE: Final = 300.0  # the same after an instance has given up, which the next one may do too


class _Move(NamedTuple):
    """An attempt to move a turn away from slow nodes."""

    until: float
    tokens: set[int]  # of the turns that it has ended
    most: int  # each process on a slow node may get the turn once on the way


class StandingAside:
    """Call `set_topology` also when the fitness changes, and `check` at `wake_at`."""

    def __init__(self, node: str, ports: Ports, propose: Propose, progress: CommandProgress) -> None:
        self._node = node
        self._ports = ports
        self._propose = propose
        self._progress = progress
        self._others_serve = False
        self._unfit: frozenset[str] = frozenset()  # the other such nodes, while this one leads
        self._slow: frozenset[str] = frozenset()  # nodes with slow disks, while this one leads a quorum of fast ones
        self._not_fast: frozenset[str] = frozenset()
        self._moves: dict[str, _Move] = {}  # by actor
        self._proposed_after = math.inf  # the last known command at the latest proposal, since the node became unfit
        self.wake_at = math.inf

    def set_topology(self, topology: Topology) -> None:
        fit = ({voter.id for voter in topology.voters} & topology.live) - topology.unfit - {self._node}
        self._others_serve = topology.leader_id in fit and len(fit) > len(topology.voters) // 2
        self._unfit = topology.unfit - {self._node} if topology.leads else frozenset()
        self._slow = topology.slow if topology.leads and topology.fast_quorum else frozenset()
        self._not_fast = topology.live - topology.fast
        if self._unfit or self._slow:
            self.wake_at = min(self.wake_at, self._ports.now() + DELAY)
        if self._ports.refusal() is not None:
            self.wake_at = min(self.wake_at, self._ports.now() + DELAY)
        else:
            self._proposed_after = math.inf

    @property
    def others_serve(self) -> bool:
        """Whether a fit leader and a fit quorum exist without this node."""
        return self._others_serve

    def gives_up(self, owned: Owned) -> bool:
        """Return whether the holder of this item must pass it on."""
        return self._proposed_after < math.inf and _is_turn(owned) and self._others_serve and self._ports.refusal() is not None

    def check(self, state: SharedState, now: float) -> None:
        if self._ports.refusal() is None:
            self.wake_at = now + LEADER_REPEAT if self._unfit or self._slow else math.inf
            self._take_turns(state, now)
            return
        self.wake_at = now + REPEAT
        progress = self._progress
        done = self._proposed_after < max(progress.applied, progress.committed)
        if self._others_serve and not done and not progress.replaying(now):
            self._proposed_after = max(progress.applied, progress.committed)
            for command in dict.fromkeys(self._commands(state)):
                self._propose(command, None)

    def _take_turns(self, state: SharedState, now: float) -> None:
        """Pass turns to better nodes before their leases end. Checkpoints are fenced."""
        self._moves = {name: move for name, move in self._moves.items() if now < move.until}
        for keys in state.actors.keyed.values():
            workers = list(keys.grants.workers.values())
            if any(worker.node not in self._unfit for worker in workers):
                for worker in (worker for worker in workers if worker.node in self._unfit):
                    self._propose(BreakLock(worker.lock, time=int(self._ports.wall() * 1000)), None)
        for name in state.actors:
            if (holder := state.actors.holder(name)) is None:
                continue
            places = state.locks[PREFIX + name].values()
            if holder.node in self._unfit:
                moves = any(place.node not in self._unfit for place in places)
            else:
                moves = holder.node in self._slow and self._leaves_slow_node(state.actors[name], list(places), now)
            if moves:
                self._propose(BreakLock(PREFIX + name, holder.token, int(self._ports.wall() * 1000)), None)

    def _leaves_slow_node(self, actor: ActorRecord, places: list[LockRequest], now: float) -> bool:
        """Return whether to end this turn. A slow instance is better than none."""
        slow_places = sum(place.node in self._not_fast for place in places)
        failed_lately = actor.gave_up is not None and self._ports.wall() < actor.gave_up.time + STAY_AFTER_FAILURE
        if slow_places == len(places) or failed_lately:
            return False
        move = self._moves.setdefault(actor.name, _Move(now + STAY, set(), slow_places))
        if len(move.tokens) < move.most:
            move.tokens.add(places[0].token)
        return places[0].token in move.tokens

    def _commands(self, state: SharedState) -> Iterator[Command]:
        for process in state.ownership.processes(self._node):
            for owned in state.ownership.of_process(self._node, process):
                if _is_turn(owned):
                    yield BeginTerm(0)  # has no effect but to raise the revision
                elif owned.kind == "worker":
                    worker = state.tasks.queues[owned.name].workers[self._node, process]
                    if worker.slots + worker.lent > 0:
                        yield Work(
                            owned.name,
                            self._node,
                            process,
                            slots=0,
                            ttl=worker.ttl,
                            timeout=worker.timeout,
                            limit=worker.limit,
                            retries=worker.retries,
                            keep=worker.keep,
                            time=int(self._ports.wall() * 1000),
                            function=worker.function,
                            queue=worker.queue,
                            hooks=tuple(worker.hooks),
                            interval=worker.interval,
                        )


def _is_turn(owned: Owned) -> bool:
    return owned.kind == "lock" and owned.name.startswith((PREFIX, KEYS))

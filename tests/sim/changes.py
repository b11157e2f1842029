"""Quorum changes in the simulated cluster.

Learners, promotions, removals, servers that return with or without their log, and lost disks.

Any server may return with an empty disk while the others are a quorum without it (`empty`). A disk may also be lost for good.
Then the operator removes the server, and adds an empty one with a new name as a learner.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coterie.actors.raft.configurations import AddNonvoter, AddVoter, Change, RemoveServer
from coterie.actors.raft.log import quorum
from coterie.proto.raft_messages import Configuration, Server

if TYPE_CHECKING:
    from tests.sim.node import SimNode
    from tests.sim.raft_world import RaftWorld


class Changes:
    def __init__(self, world: RaftWorld) -> None:
        self._world, self._kernel = world, world.kernel
        self.replacing: str | None = None
        self._removed: set[str] = set()  # former voters

    def change(self) -> None:
        """Add, promote, remove or add back a server.

        Some removed servers return with an empty disk under the same name.
        """
        world, kernel = self._world, self._kernel
        leader = world.leader()
        if leader is None or self.replacing is not None or self.in_doubt():
            return
        name = kernel.random.choice([node.id for node in world.present()])
        server, configuration = world.nodes[name].server, leader.core.configuration
        change: Change
        if configuration.get(name) is None:
            change = self._addition_of(world.nodes[name])
        elif not configuration.is_voter(name):
            if world.nodes[name].disk.forgot:
                return  # the core refuses this, but the leader may not know about the loss yet
            change = AddVoter(server.id, server.address) if kernel.chance(0.8) else RemoveServer(name)
        elif len(configuration.voters()) > 2:
            change = RemoveServer(name)
        else:
            return
        if kernel.chance(0.3):
            kernel.after(kernel.between(0.0, 0.02), self.change)  # sometimes, two changes come in quick succession
        index = self._propose(leader, change)
        if (
            index
            and isinstance(change, RemoveServer)
            and name != leader.id
            and kernel.chance(1.0 if self._world.mood.turnover else 0.6)
            and configuration.is_voter(name)
        ):
            self.replacing = name
            kernel.after(kernel.between(0.0, 0.2), lambda: self._return_emptied(name))

    def _addition_of(self, node: SimNode) -> Change:
        """Return the change that adds the node.

        After a loss it must be a learner, since it might be needed for the quorum that restores it.
        """
        whole = not node.disk.forgot
        kind = self._kernel.random.choice((AddVoter, AddNonvoter)) if whole else AddNonvoter
        return kind(node.id, node.server.address)

    def _propose(self, leader: SimNode, change: Change) -> int:
        """Propose the change, and return its index, or 0 if it is refused."""
        kernel, name = self._kernel, change.id
        present = leader.core.configuration.get(name)
        voter = leader.core.configuration.is_voter(name)
        kernel.note(leader.id, "change", change)
        index = leader.attempt(lambda: leader.core.change(change, None, leader.now()))
        if not index:
            return 0
        if isinstance(change, RemoveServer):
            kernel.seen["leaders removed" if name == leader.id else "voters removed" if voter else "learners removed"] += 1
            self._removed |= {name} if voter else set()
        elif present is not None:
            kernel.seen["learners promoted"] += 1
        else:
            kernel.seen["voters added" if isinstance(change, AddVoter) else "learners added"] += 1
            if name in self._removed:
                kernel.seen["voters added back" if isinstance(change, AddVoter) else "voters demoted"] += 1
        return int(index)

    def _return_emptied(self, name: str) -> None:
        """Empty the disk of a removed server, and add the server again at once."""
        self.replacing = None
        leader, node = self._world.leader(), self._world.nodes[name]
        if leader is None or leader.core.configuration.get(name) is not None or not self.empty(node):
            return
        node.start()
        if leader.reachable():
            self._propose(leader, self._addition_of(node))

    def empty(self, node: SimNode) -> bool:
        """Kill the server and replace its disk by an empty one.

        Return False if the others are no quorum without it.
        """
        if node.gone or not self._has_quorum_without(node):
            return False
        if node.up:
            node.crash()
        node.disk, node.state, node.installed = node.disk.emptied(), None, None
        self._world.oracle.removals += 1
        self._kernel.note(node.id, "emptied")
        self._kernel.seen["servers emptied"] += 1
        return True

    def roll_back(self, node: SimNode) -> bool:
        """Kill the server and replace its disk by an earlier copy.

        Return False if this could not be distinguished from a crash: every other server must have stored that this one had more entries.

        """
        copy = node.copy
        if copy is None or node.gone or node.state is None or node.disk.forgot or copy.forgot or not self._has_quorum_without(node):
            return False
        position = (copy.hard.term, copy.last_index)
        others = [other for other in self._world.present() if other is not node]
        applied = max(self._world.application.durable(node), node.installed[0].index if node.installed else 0)
        reached = max(applied, min(int(node.state.index), copy.last_index))  # the next start decides how much of it is durable
        # The node refuses to start if its state machine does not continue the log.
        fits = copy.start <= applied <= copy.last_index and copy.log[:reached] == node.disk.log[:reached]
        alone = len(copy.configuration()[1].voters()) < 2  # it would elect itself before it hears from others: see `doubt.judge_alone`
        if not fits or alone or any(other.disk.positions.get(node.id, (0, 0)) <= position for other in others):
            return False
        if node.up:
            node.crash()
        node.disk, node.copy = node.disk.replaced_by(copy), None
        self._world.oracle.removals += 1
        self._kernel.note(node.id, "rolled back", position)
        self._kernel.seen["servers rolled back"] += 1
        return True

    def _configurations(self) -> list[Configuration]:
        """Return all configurations that may be in force, as far as any server knows."""
        present = self._world.present()
        return [node.disk.configuration()[1] for node in present] + [node.core.configuration for node in present if node.up]

    def _has_quorum_without(self, node: SimNode) -> bool:
        """Return whether the other voters are a quorum in every possible configuration."""
        voting = {other.id for other in self._world.present() if other is not node and not other.disk.forgot}
        founded = any(self._world.nodes[name].disk.last_index for name in voting)
        return founded and all(
            sum(voter.id in voting for voter in configuration.voters()) >= quorum(len(configuration.voters()))
            for configuration in self._configurations()
            if configuration.voters()
        )

    # -- lost disks --------------------------------------------------------------------------------------------------------------

    def lose_disk(self) -> None:
        world, kernel = self._world, self._kernel
        leader = world.leader()
        if leader is None or self.replacing is not None or self.in_doubt() or not self._settled(leader):
            return
        voters = leader.core.configuration.voters()
        if len(voters) < 3:
            return
        node = world.nodes[kernel.random.choice(voters).id]
        if node.up:
            node.crash()
        node.gone = True  # the oracle still counts its entries: this server never votes again, so what it acknowledged stays acknowledged by a quorum
        self.replacing = node.id
        kernel.note(node.id, "disk lost")
        kernel.seen["disks lost"] += 1
        self._replace(node)

    def in_doubt(self) -> bool:
        """Return whether some voter must not vote because of lost entries."""
        known = self._configurations()
        doubtful = [node.id for node in self._world.present() if node.disk.forgot]
        return any(configuration.is_voter(name) for name in doubtful for configuration in known)

    def _settled(self, leader: SimNode) -> bool:
        """Return whether the latest configuration is committed."""
        latest = leader.core.configuration_index
        known = {node.disk.configuration()[0] for node in self._world.present()}
        return latest <= leader.core.commit and max(known) <= latest

    def _replace(self, node: SimNode) -> None:
        """Let the operator replace the old server by an empty one with a new name.

        This continues after the other faults have ended.
        """
        world = self._world
        leader = world.leader()
        if leader is not None and leader.core.serving and leader.core.configuration_index <= leader.core.commit:
            if leader.core.configuration.get(node.id) is None:
                number = len(world.nodes) + 1
                fresh = world.add(Server(f"n{number}", f"10.0.0.{number}:9520"))
                self.replacing = None
                self._propose(leader, AddNonvoter(fresh.id, fresh.server.address))
                return
            self._propose(leader, RemoveServer(node.id))
        self._kernel.after(self._kernel.between(0.02, 0.2), lambda: self._replace(node))

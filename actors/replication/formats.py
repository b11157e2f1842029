"""Chooses the format of new log entries from the versions that the servers run."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from coterie.actors.errors import CoterieError, InvalidRequest, NoQuorum
from coterie.actors.replication.message_ids import LogClock
from coterie.actors.replication.messages import Topology
from coterie.actors.replication.state_machine import StateMachine
from coterie.proto.command import STATE_TOPIC
from coterie.proto.formats import FORMAT_2, FORMAT_3, FORMAT_4, FORMAT_5, FORMATS, NEWEST_FORMAT


class Formats:
    """Decides in which format the leader writes log entries.

    Attributes:
        writes: The newest format that all servers can read.
    """

    def __init__(self, node: str, machine: StateMachine) -> None:
        self._node, self._machine = node, machine
        self._topology = Topology()
        self._reads: dict[str, int] = {}  # the newest format that each member can read, as reported since the last change of leader
        self._clock = LogClock()
        self.writes = 1

    def new_leadership(self) -> None:
        """Forget the reports that members sent before the change of leader."""
        self._reads.clear()
        self._look()

    def set_topology(self, topology: Topology) -> None:
        """Forget the formats of absent members, which may return with another version.

        Every member repeats its report regularly.
        """
        self._topology = topology
        heard = topology.live - topology.silent
        self._reads = {node: reads for node, reads in self._reads.items() if node in heard}
        self._look()

    def heard(self, node: str, reads: int) -> None:
        """Store the newest format that `node` can read, as it has reported."""
        if node != self._node:
            self._reads[node] = max(1, reads)
            self._look()

    def log_time(self, now: float, term: int) -> int | None:
        """Return the log time for an entry with message ids, None if it needs format 1.

        Args:
            now: The monotonic time in seconds.
        """
        ids = self._machine.ids
        return self._clock.read(now, term, ids.time) if ids.count or self.writes >= FORMAT_2 else None

    def reads_log(self, node: str) -> bool:
        """Return False if `node` has reported that it cannot read all of the log.

        Any thread may call this.
        """
        return self._reads.get(node, NEWEST_FORMAT) >= self._written

    @property
    def _written(self) -> int:
        """The newest format in the log, according to the state machine."""
        if STATE_TOPIC in self._machine.next_seqs:
            return FORMAT_4
        return FORMAT_3 if self._machine.retention is not None else FORMAT_2 if self._machine.ids.count else 1

    def check_topic_commands(self) -> None:
        """Raise an error if a server may be unable to read a topic command.

        Raises:
            InvalidRequest: Some servers can't read it.
            NoQuorum: Some servers have not reported their format yet.
        """
        if max(self.writes, self._written) >= FORMAT_3:
            return
        others = sorted(node for node in self._servers() if self._reads.get(node, FORMAT_3) < FORMAT_3)
        if others:
            raise InvalidRequest(f"{', '.join(others)} cannot read this command yet: upgrade every server of the quorum, then repeat it")
        raise self._unheard(self._servers())

    def refusal_to_share(self) -> CoterieError | None:
        """Return why this leader may not write commands of the shared state, or None.

        The first command waits until all running members can read it. A server of an earlier version that is down now can't start after
        that.

        Returns:
            InvalidRequest if some members can't read such commands. NoQuorum if some have not reported their format yet.
        """
        if self._written >= FORMAT_4:
            return None
        members = self._running()
        if others := sorted(node for node in members if self._reads.get(node, FORMAT_4) < FORMAT_4):
            return too_old(others, FORMAT_4)
        return None if members <= self._reads.keys() else self._unheard(members)

    def refusal_of_tasks(self) -> CoterieError | None:
        """Like `refusal_to_share`, for the first command for tasks.

        Gossip tells the versions of members that have not reported one, also of a server that is only paused.
        """
        members = self._running()
        unreported = (self._topology.lacking(FORMAT_5) & self._topology.live) - self._reads.keys()
        if others := sorted({node for node in members if self._reads.get(node, FORMAT_5) < FORMAT_5} | unreported):
            return too_old(others, FORMAT_5)
        return None if members <= self._reads.keys() else self._unheard(members)

    def heard_all(self) -> bool:
        """Return whether all running members have reported their format."""
        return self._running() <= self._reads.keys()

    def all_read(self, form: int, also_absent: bool = True) -> bool:
        """Return whether all members have reported this format. Any thread may call this.

        Args:
            also_absent: Whether members that are down count. They may return with an earlier version.
        """
        known = [*self._servers(), *(node for node, ours in self._topology.makes.items() if ours and node != self._node)]
        return all(self._reads.get(node, 1) >= form for node in (*self._running(), *(known if also_absent else ())))

    def _running(self) -> set[str]:
        topology = self._topology
        return {*self._servers(), *(topology.live - topology.foreign - {self._node})} - topology.silent

    def _unheard(self, members: Iterable[str]) -> NoQuorum:
        unheard = ", ".join(sorted(node for node in members if node not in self._reads)) or self._node
        return NoQuorum(
            f"this node does not know which version {unheard} runs: start that node or remove it from the quorum, then repeat this command"
        )

    def warnings(self) -> tuple[str, ...]:
        """Return warnings about servers of the quorum that cannot read all of the log."""
        behind = sorted(node for node in self._topology.servers if not self.reads_log(node))
        return tuple(f"{node} runs a version that cannot read format {self._written} of the log: upgrade that node" for node in behind)

    def _look(self) -> None:
        told = [self._reads.get(node, 1) for node in self._servers()]
        self.writes = min([NEWEST_FORMAT, *told]) if self._topology.servers else 1

    def _servers(self) -> list[str]:
        """Return the quorum's other servers, except go-cluster nodes: they skip records."""
        return [node for node in self._topology.servers if node != self._node and self._topology.makes.get(node) is not False]


def too_old(nodes: Sequence[str], form: int) -> InvalidRequest:
    """Return the error for a shared-state command while `nodes` run older versions."""
    return InvalidRequest(upgrade_first(nodes, form))


def upgrade_first(nodes: Iterable[str], form: int) -> str:
    """Return the error text for a request in a format that `nodes` lack."""
    row = FORMATS[form]
    return (
        f"some nodes run a version of coterie without {row.features} ({', '.join(sorted(nodes))}); "
        f"nothing was changed: upgrade all nodes first, to {row.release} or later"
    )

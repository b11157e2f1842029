"""Runs several Raft cores without threads or sockets.

The clock stands still until a test advances it, and `settle` delivers messages until none are left.
The simulator (tests/sim) covers random orders of events. This module is for scenarios with a fixed order.
"""

from __future__ import annotations

from random import Random
from typing import Any

from coterie.actors.raft.core import RaftCore
from coterie.actors.raft.log import SnapshotMark
from coterie.actors.raft.node import RaftRole
from coterie.actors.raft.ready import DoubtSettled, ReadConfirmed, Ready, Send, SendSnapshot
from coterie.actors.raft.settings import Settings
from coterie.proto.raft_codec import encode_configuration
from coterie.proto.raft_messages import (
    COMMAND,
    NONVOTER,
    OWN_SNAPSHOT,
    VOTER,
    Configuration,
    Header,
    LogEntry,
    PreVoteRequest,
    Server,
    SnapshotRequest,
)
from tests.sim.disk import SimDisk


def server(name: str, suffrage: int = VOTER) -> Server:
    return Server(name, f"{name}:9520", suffrage)


def header(name: str) -> Header:
    return Header(name, f"{name}:9520")


def snapshot_request(leader: str, term: int, mark: SnapshotMark) -> SnapshotRequest:
    return SnapshotRequest(
        header(leader),
        term,
        mark.index,
        mark.term,
        encode_configuration(mark.configuration),
        mark.configuration_index,
        100,
        snapshot_version=OWN_SNAPSHOT,
    )


class Member:
    """One core, its disk, and everything that it has returned."""

    def __init__(self, name: str, settings: Settings, now: float, disk: SimDisk | None = None, applied: int = 0) -> None:
        self.name = name
        self.disk = disk or SimDisk(agreed=True)
        self.core = RaftCore(
            server(name),
            settings,
            self.disk,
            applied,
            now,
            Random(name),
            self.disk.doubt_at_start(),
        )
        self.applied: list[LogEntry] = []
        self.contexts: list[Any] = []
        self.events: list[Any] = []
        self.abandoned: list[Any] = []
        self.confirmed: list[ReadConfirmed] = []
        self.unconfirmed: list[Any] = []
        self.outgoing: list[Send] = []
        self.snapshots_due: list[SendSnapshot] = []  # followers that need a snapshot
        self.installed: list[LogEntry] = []  # the entries behind the installed snapshot
        self.stuck = False  # the disk doesn't answer: each Ready waits
        self.waiting: list[Ready] = []

    def answer(self, message: Any, now: float) -> Any:
        """Return this member's reply, after its disk has stored what the reply promises."""
        handle = object()
        self.core.request(handle, message, now)
        return dict(self.drain())[handle]

    def drain(self) -> list[Any]:
        """Carry out every Ready, and return the replies.

        Requests are collected in `outgoing`.
        """
        replies: list[Any] = []
        sends = self.outgoing
        while True:
            while (ready := self.core.ready()) is not None:
                sends += ready.before
                self.snapshots_due += ready.snapshots
                self.confirmed += ready.confirmed
                self.unconfirmed += ready.unconfirmed
                self.waiting.append(ready)
            if not self.waiting or self.stuck:
                return replies
            ready = self.waiting.pop(0)
            if ready.mark is not None:
                self.disk.reset(ready.mark, self.installed)
            if ready.must_store:
                self.disk.write(ready.entries, ready.hard_state, ready.truncate_from, ready.doubt, ready.seen)
                self.core.stored(self.disk.last_index, self.disk.last_term)
            sends += ready.after
            replies += ready.replies
            for entry, context in ready.committed:
                self.applied.append(entry)
                self.contexts.append(context)
            if ready.committed:
                self.core.applied_to(self.applied[-1].index)
            self.events += ready.events
            if any(isinstance(event, DoubtSettled) for event in ready.events):
                self.disk.doubt = None
            self.abandoned += ready.abandoned

    def take_snapshot(self) -> tuple[SnapshotMark, list[LogEntry]]:
        """Return the mark of a snapshot of the applied state, and the entries behind it."""
        history = self.disk.log[: self.core.applied]
        return SnapshotMark(self.core.applied, history[-1].term, *self.disk.configuration_before(self.core.applied + 1)), history

    def answer_snapshot(self, request: SnapshotRequest, mark: SnapshotMark, history: list[LogEntry], now: float) -> Any:
        """Return this member's reply to a snapshot.

        It installs the snapshot if the core wants it.
        """
        handle = object()
        if self.core.request(handle, request, now):
            if mark.index > self.core.applied:
                self.installed, self.applied = history, list(history)
            self.core.installed(handle, mark, now)
        return dict(self.drain())[handle]

    def read(self, context: Any, now: float, lease: bool = False) -> int | None:
        """Ask for a read index. Returns None while it is not confirmed."""
        self.core.read_index(context, now, lease)
        self.drain()
        return self.answer_to(context)

    def answer_to(self, context: Any) -> int | None:
        """Return the index from which this read may be answered, or None."""
        return next((answer.index for answer in self.confirmed if answer.context is context), None)

    def commands(self) -> list[bytes]:
        return [entry.data for entry in self.applied if entry.kind == COMMAND and entry.data is not None]


class RaftCluster:
    def __init__(self, *names: str, settings: Settings | None = None, nonvoters: tuple[str, ...] = ()) -> None:
        self.settings = settings or Settings()
        self.now = 100.0
        self.members = {name: Member(name, self.settings, self.now) for name in (*names, *nonvoters)}
        self.gone: set[str] = set()
        self.links: set[tuple[str, str]] = set()
        self.cut_off: set[str] = set()
        self.without_pre_vote: set[str] = set()  # these members hang up on a PreVoteRequest
        self.shut_out: set[str] = set()  # a middlebox accepts these members' connections and closes them
        self.hung_up: dict[tuple[str, str], float] = {}  # when a link was closed; it reconnects later than that
        self.allowed: dict[tuple[str, str], int] = {}  # (from, to): how many more messages arrive before the rest is lost
        self.delayed: dict[tuple[str, str], list[tuple[Send, Any]]] = {}  # (from, to): replies that `arrive` delivers
        self.sent: list[tuple[str, Send]] = []
        self.configuration = Configuration(tuple(server(n) for n in names) + tuple(server(n, NONVOTER) for n in nonvoters))

    def __getitem__(self, name: str) -> Member:
        return self.members[name]

    def bootstrap(self, leader: str) -> Member:
        """Start a cluster led by `leader`, and wait until all members are up to date."""
        self[leader].core.bootstrap(self.configuration, self.now)
        self.settle()
        self.pass_time(0.01)
        assert self[leader].core.role is RaftRole.LEADER, self[leader].core.role
        self.pass_time(0.3)
        return self[leader]

    def alive(self) -> list[Member]:
        return [member for name, member in self.members.items() if name not in self.gone]

    def reaches(self, a: str, b: str) -> bool:
        return not ({a, b} & self.gone) and (a in self.cut_off) == (b in self.cut_off)

    def settle(self) -> None:
        """Connect all wanted links, and deliver messages until none are left."""
        for _ in range(1000):
            self._connect()
            if not self._deliver():
                return
        raise AssertionError("the servers still send messages after 1000 rounds")

    def _connect(self) -> None:
        for member in self.alive():
            wanted = {peer.id for peer in member.core.peers() if peer.id in self.members}
            for peer in sorted(self.members):
                link = (member.name, peer)
                possible = peer in wanted and self.reaches(*link)
                if possible and link not in self.links and self.hung_up.get(link) != self.now:
                    self.links.add(link)
                    member.core.connected(peer, self.now)
                elif not possible and link in self.links:
                    self.links.discard(link)
                    if member.name in self.cut_off or peer in self.cut_off:
                        continue  # a partition doesn't close connections
                    member.core.disconnected(peer, self.now)

    def _deliver(self) -> bool:
        busy = False
        for member in self.alive():
            member.drain()
            sends, member.outgoing = member.outgoing, []
            snapshots_due, member.snapshots_due = member.snapshots_due, []
            for due in snapshots_due:
                busy = True
                self._send_snapshot(member, due)
            for send in sends:
                self.sent.append((member.name, send))
                busy = True
                lacks_pre_vote = send.peer in self.without_pre_vote and isinstance(send.request, PreVoteRequest)
                if lacks_pre_vote or {member.name, send.peer} & self.shut_out:
                    self._hang_up(member, send)
                elif self.reaches(member.name, send.peer) and self._passes(member.name, send.peer):
                    answer = self[send.peer].answer(send.request, self.now) if not self[send.peer].stuck else None
                    if answer is not None and (send.peer, member.name) in self.delayed:
                        self.delayed[send.peer, member.name].append((send, answer))
                    elif answer is not None and self._passes(send.peer, member.name):
                        member.core.response(send.peer, send.token, answer, self.now)
        return busy

    def _hang_up(self, member: Member, send: Send) -> None:
        if (member.name, send.peer) in self.links and self.reaches(member.name, send.peer):
            self.links.discard((member.name, send.peer))
            self.hung_up[member.name, send.peer] = self.now
            member.core.response(send.peer, send.token, None, self.now)
            member.core.disconnected(send.peer, self.now)

    def arrive(self, sender: str, receiver: str) -> None:
        """Deliver the replies that were delayed."""
        for send, answer in self.delayed.pop((sender, receiver)):
            self[receiver].core.response(sender, send.token, answer, self.now)
        self.settle()

    def _send_snapshot(self, member: Member, due: SendSnapshot) -> None:
        mark, history = member.take_snapshot()
        answer = None
        if self.reaches(member.name, due.peer) and self._passes(member.name, due.peer):
            request = snapshot_request(member.name, due.token.term, mark)
            answer = self[due.peer].answer_snapshot(request, mark, history, self.now)
        member.core.snapshot_sent(due.peer, due.token, mark.index, answer, self.now)

    def _passes(self, sender: str, receiver: str) -> bool:
        left = self.allowed.get((sender, receiver))
        if left:
            self.allowed[sender, receiver] = left - 1
        return left is None or left > 0

    def reconnect(self, *links: tuple[str, str]) -> None:
        """Replace these connections.

        Real connections deliver everything or end, so a lossy one must be replaced.
        """
        self.links -= set(links)
        self.settle()

    def pass_time(self, seconds: float, step: float = 0.02) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now += step
            for member in self.alive():
                if self.now >= member.core.deadline():
                    member.core.tick(self.now)
            self.settle()

    def leaders(self) -> list[str]:
        return [member.name for member in self.alive() if member.core.role is RaftRole.LEADER]

    def leader(self) -> Member:
        (name,) = self.leaders()
        return self[name]

    def stop(self, name: str) -> None:
        """Kill the process. Its connections end at once."""
        self.gone.add(name)
        self.settle()

    def restart(self, name: str) -> None:
        self.gone.discard(name)
        self.links = {link for link in self.links if name not in link}
        disk = self[name].disk
        self.members[name] = member = Member(name, self.settings, self.now, disk, disk.start)
        member.applied = disk.log[: disk.start]  # the state machine kept what was compacted, and gets the rest again
        self.settle()

    def empty(self, name: str) -> None:
        """Kill the process, and replace its disk by an empty one."""
        self.stop(name)
        self[name].disk = SimDisk()

    def propose(self, *commands: bytes) -> None:
        self.leader().core.propose(commands, commands, self.now)
        self.settle()

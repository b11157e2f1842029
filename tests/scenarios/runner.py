"""Run text scenarios.

Steps, and indented below each the expected output of the servers.

    servers n1 n2 n3
    bootstrap n1
      n1 leads in term 2
    isolate n1
    pass 4
      n1 steps down in term 2: no quorum answered within the lease
      n2 leads in term 3

Steps print changes of leadership, failed transfers, new configurations, abandoned commands, confirmed and abandoned reads, and refusals.
Time passes only in `pass`. `leader` is the leader with the latest term. `SCENARIOS_REWRITE=1` writes the actual output into the files for review.

| step | |
|---|---|
| `servers A B …` `learners C …` `strangers D …` | create voters, learners, and servers outside the configuration |
| `settings NAME=VALUE …` | settings of the servers created next |
| `bootstrap A` | A forms the cluster and becomes its leader |
| `isolate A …`, `block A>B …`, `heal` | drop all messages of A …; drop those from A to B; end all network faults |
| `allow A>B N` | deliver N more messages from A to B, then block this direction |
| `delay B>A …`, `arrive B>A …` | hold B's responses to A back; deliver them |
| `shut-out A …` | connections to and from A … are accepted and closed at once, until `heal` |
| `no-pre-vote A …` | A … close the connection on a pre-vote, like hashicorp/raft before 1.7 |
| `stop A …`, `restart A …`, `wipe A` | kill servers; restart them with their disks; restart A with an empty disk |
| `copy A`, `roll-back A` | copy A's disk; kill A and restart it with the copy |
| `damage A INDEX` | make the entries from INDEX on unreadable; A must be stopped |
| `freeze A`, `thaw A` | A's disk hangs; it works again |
| `compact A [INDEX]` | remove applied entries (up to INDEX) from A's log |
| `pass SECONDS` | let time pass |
| `doze SECONDS` | let time pass while all servers are paused, so that all consider the leader lost |
| `campaign A` | end A's heartbeat timeout at once |
| `propose A x y …`, `flood A N` | propose these commands, or N commands |
| `add-voter A B`, `add-learner A B`, `remove A B` | ask A to change the configuration |
| `transfer A [B]` | ask A to transfer its leadership |
| `take-over A [B]` | ask A to take over from B, or from its leader; prints whether it has begun |
| `offer A B TERM` | deliver B's request to A to take over the leadership of TERM, perhaps late |
| `vote A B TERM [transfer]`, `pre-vote A B TERM` | B asks for A's vote, with a log as long as A's |
| `read A x y …`, `lease-read A x …` | ask A for read indexes, confirmed by a round or, if possible, by its lease |
| `rounds A`, `snapshots A` | print A's rounds of reads; its sent and failed snapshots |
| `doubts` | print the servers that do not vote because they lost acknowledged entries |
| `show`, `logs` | print roles and indexes; all entries as index.term with their kind or command |
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import attrs

from coterie.actors.raft.configurations import AddNonvoter, AddVoter, RemoveServer
from coterie.actors.raft.node import RaftRole
from coterie.actors.raft.ready import BecameLeader, ConfigurationChanged, DoubtSettled, LostLeadership, TransferFailed
from coterie.actors.raft.refusals import Refusal
from coterie.actors.raft.settings import Settings
from coterie.proto.raft_messages import (
    BARRIER,
    COMMAND,
    CONFIGURATION,
    NONVOTER,
    NOOP,
    LogEntry,
    PreVoteRequest,
    TimeoutNowRequest,
    VoteRequest,
)
from tests.sim.disk import SimDisk
from tests.support.cores.raft_cluster import Member, RaftCluster, header

FILES = sorted((Path(__file__).parent / "raft").glob("*.txt"))

KINDS = {NOOP: "noop", BARRIER: "barrier", CONFIGURATION: "conf"}


@attrs.frozen
class Step:
    line: int
    text: str
    expected: tuple[str, ...]


def steps(path: Path) -> list[Step]:
    """Return the steps of a file; lines that begin with # are comments."""
    found: list[Step] = []
    for number, line in enumerate(path.read_text().splitlines(), 1):
        if not line.strip() or line.startswith("#"):
            continue
        if line.startswith("  "):
            last = found.pop()
            found.append(Step(last.line, last.text, (*last.expected, line.strip())))
        else:
            found.append(Step(number, line.strip(), ()))
    return found


class Scenario:
    """One run of a scenario. `do` executes a step and returns its output."""

    def __init__(self) -> None:
        self.cluster = RaftCluster()
        self._events_seen: dict[str, int] = {}
        self._abandoned: dict[str, int] = {}
        self._read_by: dict[str, tuple[int, int]] = {}
        self._output: list[str] = []
        self._next_settings: dict[str, Any] = {}
        self._copies: dict[str, SimDisk] = {}

    def do(self, text: str) -> list[str]:
        """Execute a step and return its output. Raises ValueError for an unknown step."""
        word, *arguments = text.split()
        arguments = [self._leader() if argument == "leader" else argument for argument in arguments]
        action: Callable[..., object] | None = getattr(self, "_" + word.replace("-", "_"), None)
        if action is None:
            raise ValueError(f"unknown step {word!r}")
        self._output = []
        try:
            action(*arguments)
        except Refusal as refusal:
            self._output.append(f"refused: {type(refusal).__name__}: {refusal}")
        for member in self.cluster.members.values():
            self._report(member)
        return self._output

    def _leader(self) -> str:
        leading = [member for member in self.cluster.alive() if member.core.role is RaftRole.LEADER]
        return max(leading, key=lambda member: member.core.term).name

    def _report(self, member: Member) -> None:
        seen = self._events_seen.get(member.name, 0)
        for event in member.events[seen:]:
            match event:
                case BecameLeader():
                    self._output.append(f"{member.name} leads in term {event.term}")
                case LostLeadership():
                    self._output.append(f"{member.name} steps down in term {event.term}: {event.reason}")
                case DoubtSettled():
                    self._output.append(f"{member.name} has recovered its lost entries, and votes")
                case TransferFailed():
                    self._output.append(f"{member.name} did not transfer to {event.target}: {event.reason}")
                case ConfigurationChanged():
                    names = " ".join(f"({s.id})" if s.suffrage == NONVOTER else s.id for s in event.configuration.servers)
                    self._output.append(f"{member.name} has configuration {event.index}: {names}")
        self._events_seen[member.name] = len(member.events)
        lost = member.abandoned[self._abandoned.get(member.name, 0) :]
        if lost:
            self._output.append(f"{member.name} abandons {' '.join(map(str, lost))}")
        self._abandoned[member.name] = len(member.abandoned)
        self._report_reads(member)

    def _report_reads(self, member: Member) -> None:
        confirmed, unconfirmed = self._read_by.get(member.name, (0, 0))
        for read in member.confirmed[confirmed:]:
            self._output.append(
                f"{member.name} confirms {read.context} at index {read.index} by {'its lease' if read.by_lease else 'a round'}"
            )
        if member.unconfirmed[unconfirmed:]:
            self._output.append(f"{member.name} cannot confirm {' '.join(map(str, member.unconfirmed[unconfirmed:]))}")
        self._read_by[member.name] = (len(member.confirmed), len(member.unconfirmed))

    # -- steps ----------------------------------------------------------------------------------------------------------------

    def _settings(self, *words: str) -> None:
        self._next_settings = {
            name: float(value) if "." in value else int(value) for name, _, value in (word.partition("=") for word in words)
        }

    def _servers(self, *words: str) -> None:
        groups: dict[str, list[str]] = {"servers": [], "learners": [], "strangers": []}
        group = groups["servers"]
        for word in words:
            if word in groups:
                group = groups[word]
            else:
                group.append(word)
        self.cluster = RaftCluster(*groups["servers"], nonvoters=tuple(groups["learners"]), settings=Settings(**self._next_settings))
        for name in groups["strangers"]:
            self.cluster.members[name] = Member(name, self.cluster.settings, self.cluster.now)

    def _bootstrap(self, name: str) -> None:
        self.cluster.bootstrap(name)

    def _isolate(self, *names: str) -> None:
        self.cluster.cut_off = set(names)
        self.cluster.settle()

    def _block(self, *links: str) -> None:
        for link in links:
            self._allow(link, "0")

    def _allow(self, link: str, number: str) -> None:
        sender, _, receiver = link.partition(">")
        self.cluster.allowed[sender, receiver] = int(number)

    def _delay(self, *links: str) -> None:
        for link in links:
            sender, _, receiver = link.partition(">")
            self.cluster.delayed[sender, receiver] = []

    def _arrive(self, *links: str) -> None:
        for link in links:
            sender, _, receiver = link.partition(">")
            self.cluster.arrive(sender, receiver)

    def _heal(self) -> None:
        torn = [way for a, b in self.cluster.allowed for way in ((a, b), (b, a))]
        self.cluster.cut_off, self.cluster.shut_out, self.cluster.allowed = set(), set(), {}
        self.cluster.reconnect(*torn)

    def _stop(self, *names: str) -> None:
        for name in names:
            self.cluster.stop(name)

    def _restart(self, *names: str) -> None:
        for name in names:
            self._reset_output(name)
            self.cluster.restart(name)

    def _wipe(self, name: str) -> None:
        self.cluster[name].disk = SimDisk()
        self._restart(name)

    def _copy(self, name: str) -> None:
        self._copies[name] = self.cluster[name].disk.copied()

    def _roll_back(self, name: str) -> None:
        self.cluster.stop(name)
        self.cluster[name].disk = self.cluster[name].disk.replaced_by(self._copies.pop(name))
        self._restart(name)

    def _damage(self, name: str, index: str) -> None:
        self.cluster[name].disk.damage(int(index))

    def _doubts(self) -> None:
        for member in self.cluster.alive():
            doubt = member.core.doubt
            if doubt is not None:
                self._output.append(f"{member.name} does not vote: it had entries up to {doubt.last}, and was in term {doubt.term}")

    def _reset_output(self, name: str) -> None:
        self._events_seen[name] = self._abandoned[name] = 0
        self._read_by[name] = (0, 0)

    def _no_pre_vote(self, *names: str) -> None:
        self.cluster.without_pre_vote |= set(names)

    def _shut_out(self, *names: str) -> None:
        self.cluster.shut_out = set(names)

    def _freeze(self, name: str) -> None:
        self.cluster[name].stuck = True

    def _thaw(self, name: str) -> None:
        self.cluster[name].stuck = False
        self.cluster.reconnect(*((other, name) for other in self.cluster.members))

    def _compact(self, name: str, index: str = "") -> None:
        member = self.cluster[name]
        member.disk.compact(min(member.core.applied, int(index) if index else member.core.applied))

    def _pass(self, seconds: str) -> None:
        self.cluster.pass_time(float(seconds))

    def _doze(self, seconds: str) -> None:
        self.cluster.now += float(seconds)

    def _campaign(self, name: str) -> None:
        core = self.cluster[name].core
        core.election_deadline = self.cluster.now
        core.tick(self.cluster.now)
        self.cluster.settle()

    # -- requests to a server -------------------------------------------------------------------------------------------------

    def _propose(self, name: str, *commands: str) -> None:
        self.cluster[name].core.propose([command.encode() for command in commands], list(commands), self.cluster.now)
        self.cluster.settle()

    def _flood(self, name: str, number: str) -> None:
        self._propose(name, *(f"f{n}" for n in range(int(number))))

    def _add_voter(self, name: str, who: str) -> None:
        self._change(name, AddVoter(who, f"{who}:9520"))

    def _add_learner(self, name: str, who: str) -> None:
        self._change(name, AddNonvoter(who, f"{who}:9520"))

    def _remove(self, name: str, who: str) -> None:
        self._change(name, RemoveServer(who))

    def _change(self, name: str, change: AddVoter | AddNonvoter | RemoveServer) -> None:
        self.cluster[name].core.change(change, None, self.cluster.now)
        self.cluster.settle()

    def _transfer(self, name: str, target: str | None = None) -> None:
        self.cluster[name].core.transfer(target, self.cluster.now)
        self.cluster.settle()

    def _take_over(self, name: str, leader: str = "") -> None:
        core = self.cluster[name].core
        begun = core.take_over(leader or (core.leader.id if core.leader is not None else ""), self.cluster.now)
        self._output.append("begun" if begun else "not begun")
        self.cluster.settle()

    def _read(self, name: str, *reads: str) -> None:
        for read in reads:
            self.cluster[name].core.read_index(read, self.cluster.now)
        self.cluster.settle()

    def _lease_read(self, name: str, *reads: str) -> None:
        for read in reads:
            self.cluster[name].core.read_index(read, self.cluster.now, lease=True)
        self.cluster.settle()

    def _rounds(self, name: str) -> None:
        self._output.append(f"rounds {self.cluster[name].core.counters.get('read_rounds', 0)}")

    def _vote(self, name: str, candidate: str, term: str, *flags: str) -> None:
        log = self.cluster[name].disk
        request = VoteRequest(header(candidate), int(term), log.last_index, log.last_term, "transfer" in flags)
        self._output.append("granted" if self.cluster[name].answer(request, self.cluster.now).granted else "refused")
        self.cluster.settle()

    def _pre_vote(self, name: str, candidate: str, term: str) -> None:
        log = self.cluster[name].disk
        request = PreVoteRequest(header(candidate), int(term), log.last_index, log.last_term)
        self._output.append("granted" if self.cluster[name].answer(request, self.cluster.now).granted else "refused")
        self.cluster.settle()

    def _offer(self, name: str, leader: str, term: str) -> None:
        member = self.cluster[name]
        member.answer(TimeoutNowRequest(header(leader), int(term)), self.cluster.now)
        self._output.append("campaigns" if member.core.role is RaftRole.CANDIDATE else "ignored")
        self.cluster.settle()

    # -- output ---------------------------------------------------------------------------------------------------------------

    def _show(self) -> None:
        for member in self.cluster.members.values():
            core = member.core
            what = "stopped" if member.name in self.cluster.gone else core.role.value
            follows = f" of {core.leader.id}" if core.role is RaftRole.FOLLOWER and core.leader is not None and what != "stopped" else ""
            self._output.append(f"{member.name} {what}{follows}, term {core.term}, commit {core.commit}, last {core.last_index}")

    def _snapshots(self, name: str) -> None:
        counters = self.cluster[name].core.counters
        self._output.append(f"sent {counters.get('snapshots_sent', 0)}, failed {counters.get('snapshots_failed', 0)}")

    def _logs(self) -> None:
        for member in self.cluster.members.values():
            disk = member.disk
            compacted = [f"[..{disk.start}]"] if disk.start else []
            self._output.append(f"{member.name}: " + (" ".join([*compacted, *map(_entry, disk.log[disk.start :])]) or "nothing"))


def _entry(entry: LogEntry) -> str:
    what = (entry.data or b"").decode() if entry.kind == COMMAND else KINDS[entry.kind]
    return f"{entry.index}.{entry.term}:{what}"


def play(path: Path) -> list[tuple[Step, list[str]]]:
    """Run a scenario, and return each step with its output."""
    scenario = Scenario()
    return [(step, scenario.do(step.text)) for step in steps(path)]


def rewritten(path: Path, played: list[tuple[Step, list[str]]]) -> str:
    """Return the text of the file with the actual output."""
    output = {step.line: answer for step, answer in played}
    lines: list[str] = []
    for number, line in enumerate(path.read_text().splitlines(), 1):
        if line.startswith("  ") and line.strip():
            continue
        lines.append(line)
        lines += [f"  {answer}" for answer in output.get(number, ())]
    return "\n".join(lines) + "\n"

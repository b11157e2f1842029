"""Changes the quorum automatically, and forms new clusters.

The leader changes the quorum, one server at a time. `QuorumPolicy` decides on a change, and `QuorumManager` makes it. Nodes never add
themselves, because two nodes that start at the same time could then decide about each other. The manager also notices when this node has
formed a second cluster.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, Literal, Protocol

import attrs

from coterie.actors.config import Config
from coterie.actors.disk.data_dir import DataDir
from coterie.actors.errors import AlreadyMember, CoterieError, StorageError
from coterie.actors.management.client import NodeClient
from coterie.actors.membership.discovery import has_seeds
from coterie.actors.membership.messages import Member, MembershipView
from coterie.actors.messages import ClusterStatus
from coterie.actors.quorum.founding import FirstNode, Founding
from coterie.actors.quorum.identities import Identities, QuorumFile, cluster_ids, formed_alone, may_follow, strangers, two_clusters
from coterie.actors.quorum.readiness import Need, Newcomer
from coterie.actors.quorum.replicas import ReplicaFounding
from coterie.actors.quorum.topology import (
    LIVE,
    META_CLUSTER,
    META_DIRECTORY,
    META_EXPECT,
    META_FOUNDER,
    META_GROUP,
    META_PROMISES,
    META_RAFT,
    META_SAW,
    META_WANTS,
    NO_CLUSTER,
    SOME_CLUSTER,
    Observed,
    leader_by_gossip,
)
from coterie.actors.raft.changes import may_promote
from coterie.actors.raft.configurations import PARKED
from coterie.actors.raft.log import FORCED_TERMS, quorum
from coterie.actors.raft.messages import (
    Bootstrap,
    ChangeQuorum,
    FoundingAgreed,
    GetRaftView,
    PeersElsewhere,
    RaftMessage,
    RaftView,
    ServerView,
)
from coterie.actors.runtime import LightFuture, Ref, WhenDone
from coterie.proto import warning_kinds
from coterie.proto.formats import OLDEST_PEER
from coterie.proto.status_warnings import NO_WARNING, StatusWarning

SMALL_LAG: Final = 64  # A server may always lack this many entries and still count as caught up.
STEADY: Final = 2.0  # A learner must have kept up for this many seconds before its promotion.
ANSWERS: Final = 1.0  # A server counts as answering if its last answer is less than this many seconds old.
RETRY: Final = (1.0, 60.0)  # These are the first and the longest pause, in seconds, before a refused change is retried.
CHECK_EVERY: Final = 0.5  # Regular checks are this many seconds apart.
CHANGE_TIMEOUT: Final = 10.0  # One change of the quorum may take this many seconds.
STATUS_TIMEOUT: Final = 2.0  # The node waits this many seconds for the status of another node.
# After this many seconds without a Raft leader, this node asks the leader known from gossip whether it was removed.
LEADERLESS: Final = 3.0
LONG_WAIT: Final = 15.0  # A replica logs a warning once it has waited this many seconds for the same thing.
ARCHIVE_WAIT: Final = 3.0  # A node logs a warning after this many seconds if only its archive keeps it from founding a cluster.
TWO_CLUSTERS: Final = "two clusters"  # The warning about a second cluster has this subject.


@attrs.define(frozen=True)
class QuorumStep:
    """A change of the quorum that concerns the server `id`.

    Attributes:
        address: The server's new Raft address, "" to keep the old one.
        why: The reason, for the log.
    """

    kind: Literal["move", "park", "promote", "leave", "learn"]
    id: str
    address: str
    why: str = attrs.field(eq=False)


class QuorumPolicy:
    """Decides how the leader changes the quorum.

    The first rule that applies determines the change:

    1. Move: a server answers at an address that differs from the configured one. With `hosts`, if servers have swapped their
       addresses, one of them is parked first.
    2. Remove (`remove_dead_after`): neither Raft nor gossip has heard from a server for this long. Fewer than `min_voters` may remain if
       a learner is ready to take its place. Removals come first, because a promotion beside a dead voter raises the majority.
    3. Promote (`auto_join`): a learner becomes a voter when it has kept up for `STEADY` seconds. The number of live voters stays odd and
       within `max_voters`, because four voters, for example, tolerate only as many failures as three.
    4. Add (`auto_join`): a member that asks for a place becomes a learner. If an operator has removed the member, it must restart first.

    After each change, the voters that were healthy before it are still a quorum. So the cluster survives if a new voter dies at once. The
    only exception is the second voter of a cluster, which no cluster could get otherwise.

    Call `begin` when this node becomes the leader. All periods start at this time.

    Attributes:
        conflicts: {member that asks for a place: server that has its Raft address}. The member may have replaced the server on the same
            machine.
    """

    def __init__(self, config: Config) -> None:
        self._config, self._me = config, config.node_id
        # This maps each server that an operator removed to the token with which it had asked for a place.
        self._removed: dict[str, str] = {}
        self.begin()

    def begin(self) -> None:
        self._steady: dict[str, float] = {}  # This maps each learner to the time when it caught up.
        self._absent: dict[str, float] = {}  # This maps a server to the time when gossip lost it.
        self._current: set[str] = set()  # These servers answer and keep up.
        self._last_index: float = math.inf  # The log ended at this index at the previous check.
        # This maps a refused change to (the time of the next attempt, the pause before it).
        self._refused: dict[QuorumStep, tuple[float, float]] = {}
        self.conflicts: dict[str, str] = {}

    def removed_by_operator(self, server: str, members: Iterable[Member]) -> None:
        self._removed[server] = next((_token(member) for member in members if member.id == server), "")

    def done(self, step: QuorumStep, refused: bool, now: float) -> None:
        """Record that a change was made or refused."""
        _, pause = self._refused.pop(step, (0.0, 0.0))
        if refused:
            pause = min(max(2 * pause, RETRY[0]), RETRY[1])
            self._refused[step] = (now + pause, pause)

    def next_step(
        self, raft: RaftView, members: Iterable[Member], addresses: Mapping[str, str], cluster: str, now: float
    ) -> QuorumStep | None:
        """Return the change to make now, or None.

        Args:
            addresses: {server: new Raft address}, for servers whose address has changed.
            cluster: The cluster's id, "" if unknown.
        """
        known = {member.id: member for member in members}
        self._update_periods(raft, known, now)
        # If identical replicas have two clusters, both leaders would add a new node.
        admits = self._config.auto_join and not (self._config.hosts and strangers(cluster, known.values()))
        joining = self._joining(raft, known, cluster) if admits else {}
        holders = {server.address: server.id for server in raft.servers}
        self.conflicts = {name: holders[address] for name, address in joining.items() if address in holders}
        steps = self._steps(raft, known, addresses, joining, now)
        return next((step for step in steps if now >= self._refused.get(step, (now, 0.0))[0]), None)

    def _update_periods(self, raft: RaftView, known: Mapping[str, Member], now: float) -> None:
        absent = [server.id for server in raft.servers if server.id not in known or known[server.id].state not in LIVE]
        self._absent = {server: self._absent.get(server, now) for server in absent}
        # Under load, many entries are always on their way. A server that has all those of the previous check keeps up too.
        needed = max(1, min(raft.last_index - SMALL_LAG, self._last_index))
        self._last_index = raft.last_index
        self._current = {server.id for server in raft.servers if _answers(server) and (server.match_index or 0) >= needed}
        steady = [server.id for server in raft.servers if server.suffrage == "learner" and server.id in self._current]
        self._steady = {server: self._steady.get(server, now) for server in steady}
        self._removed = {server: token for server, token in self._removed.items() if server in known and _token(known[server]) == token}

    def _steps(
        self, raft: RaftView, known: Mapping[str, Member], addresses: Mapping[str, str], joining: Mapping[str, str], now: float
    ) -> Iterator[QuorumStep]:
        dead = [server for server in raft.servers if self._is_dead(server, now)]
        yield from self._moves(raft, addresses)
        voters = {server.id for server in raft.servers if server.suffrage == "voter"}
        healthy = (voters & self._current) - raft.silent - raft.doubtful | {self._me}
        living = len(voters - {server.id for server in dead})
        ready = self._ready(raft, known, now) if self._config.auto_join else []
        openings = max(0, wanted_voters(living + len(ready), self._config.max_voters) - living)
        yield from self._removals(dead, len(voters), len(healthy), openings)
        if openings and may_promote(len(healthy), len(voters)):
            for server in ready:
                yield QuorumStep("promote", server, "", f"{living} voters are alive, and it has caught up")
        for name, address in joining.items():
            if name not in self.conflicts:
                yield QuorumStep("learn", name, address, "it asks for a place in the quorum")

    def _moves(self, raft: RaftView, addresses: Mapping[str, str]) -> Iterator[QuorumStep]:
        moved = {
            server: address
            for server in raft.servers
            if (address := addresses.get(server.id, server.address)) != server.address
            and (server.id == self._me or (server.reached_at == address and _answers(server)))
        }
        holders = {server.address: server for server in raft.servers} if self._config.hosts else {}
        for server, address in moved.items():
            if address not in holders:
                yield QuorumStep("move", server.id, address, f"it answers at {address} and not at {server.address}")
        if PARKED not in holders:
            for server, address in moved.items():
                if (holder := holders.get(address)) is not None and holder.id != self._me:
                    yield QuorumStep("park", holder.id, PARKED, f"{server.id} now has its address {address}")

    def _is_dead(self, server: ServerView, now: float) -> bool:
        limit = self._config.remove_dead_after
        if not limit or server.id == self._me or server.last_contact is None or server.last_contact < limit:
            return False
        return server.id in self._absent and now - self._absent[server.id] >= limit

    def _ready(self, raft: RaftView, known: Mapping[str, Member], now: float) -> list[str]:
        """Return the learners that may become voters, the steadiest first."""
        steady = sorted((since, server) for server, since in self._steady.items() if now - since >= STEADY and server not in raft.silent)
        return [server for _, server in steady if server in known and _token(known[server])]

    def _removals(self, dead: list[ServerView], voters: int, healthy: int, openings: int) -> Iterator[QuorumStep]:
        """Yield the removals of dead servers. `openings` learners will be promoted next."""
        for server in dead:
            # A node that has replaced the server on its machine can join only after the removal.
            enough = voters - 1 + openings >= self._config.min_voters or server.id in self.conflicts.values()
            if server.suffrage != "voter" or (enough and healthy >= quorum(voters - 1)):
                yield QuorumStep(
                    "leave", server.id, "", f"neither Raft nor gossip has heard from it for {self._config.remove_dead_after:g} s"
                )

    def _joining(self, raft: RaftView, known: Mapping[str, Member], cluster: str) -> dict[str, str]:
        """Return {name: Raft address} of eligible members that ask to join the quorum."""
        excluded, found = {server.id for server in raft.servers} | self._removed.keys(), {}
        for name, member in sorted(known.items()):
            address, ours = member.meta.get(META_RAFT, ""), member.meta.get(META_CLUSTER, "") in (NO_CLUSTER, cluster or NO_CLUSTER)
            if name not in excluded and member.state == "alive" and _token(member) and address and ours:
                found[name] = address
        return found


def _token(member: Member) -> str:
    return member.meta.get(META_WANTS, "")


def _answers(server: ServerView) -> bool:
    return server.last_contact is not None and server.last_contact < ANSWERS


def wanted_voters(available: int, most: int) -> int:
    """Return how many of the `available` servers should vote, up to `most`.

    The number is odd, since one more voter would only raise the majority.
    """
    possible = min(most, available)
    return possible - (1 - possible % 2)


def report_founding(config: Config, log: Any) -> None:
    """Log that this node founds a cluster, which may hide the loss of a disk.

    Only `hosts` founds one without being told to. That is a warning, because a service that has not configured logging keeps no lower level.
    """
    if config.data_dir and not config.archive and not config.development:
        (log.warning if config.hosts else log.info)(
            "this node founds a new, empty cluster in %s; if you expected data there, stop it, and check its disk or restore a backup. "
            "With COTERIE_ARCHIVE, a lost disk takes only a second of writes",
            config.data_dir,
        )


class QuorumComponents(Protocol):
    """The components of a node that `QuorumManager` uses."""

    config: Config
    addresses: dict[str, str]
    directory: DataDir | None
    quorum_file: QuorumFile
    raft: Ref[RaftMessage]
    client: NodeClient

    def founding_obstacle(self) -> str:
        """Return why the archive keeps this node from founding a cluster, or ""."""


class QuorumManager:
    """Changes the quorum and forms clusters. Runs in the supervisor's thread.

    Args:
        notes: {subject: warning}, for the status. This object adds and removes entries.
        fail: Called with the reason if this node must stop serving.
        requested: Called with the server's id and the reason before this leader changes the quorum.
        changed: Called when `observed.removed` has become true, when `waits_for` has ended, or when gossip must publish a new promise.
    """

    def __init__(
        self,
        components: QuorumComponents,
        observed: Observed,
        notes: dict[str, StatusWarning],
        when_done: WhenDone,
        log: Any,
        fail: Callable[[StorageError], object] = lambda error: None,
        requested: Callable[[str, str], object] = lambda server, by: None,
        changed: Callable[[], object] = lambda: None,
    ) -> None:
        self._components, self._observed, self._notes, self._when_done, self._log = components, observed, notes, when_done, log
        self._fail, self._requested, self._changed = fail, requested, changed
        config, directory = components.config, components.directory
        self._config, self._file = config, components.quorum_file
        self._directory = (directory.identity.incarnation_id if directory is not None else secrets.token_hex(16))[:16]
        self._identities = Identities(config.node_id, self._file.now.directories, may_follow(config))
        self._policy = QuorumPolicy(config)
        self._founding = self._choose_founding()
        self._group = ""  # This node announces this value as META_GROUP.
        self._warn_at = math.inf  # At this time, the note about the founding is logged as a warning.
        self._newcomer = self._new_newcomer(returns=bool(self._file.now.cluster))
        self._need = Need.NONE
        self._token = secrets.token_hex(4) if config.auto_join else ""
        self._elsewhere: dict[str, str] = {}  # This maps servers to their Raft addresses, as last sent to Raft.
        self._strangers: dict[str, str] = {}
        self._was_server = False
        self._removed = False  # This is true if this node was removed from the quorum since it started. It then does not ask for a place.
        self._leads_in: int | None = None
        self._ask_leader_at: float | None = None  # At this time, this node asks the leader known from gossip whether it was removed.
        self._busy = False  # This is true while the manager waits for an answer.
        self._next: float | None = None

    def _choose_founding(self) -> Founding | FirstNode | ReplicaFounding | None:
        """Return the rules for forming a cluster, or None.

        With `bootstrap` but without seeds or an archive, Raft forms the cluster itself.
        """
        config, stored = self._config, self._file.now
        if stored.cluster:
            return None
        if config.bootstrap_expect:
            address = self._components.addresses["raft"]
            if config.hosts:
                expect = config.bootstrap_expect
                return ReplicaFounding(config.node_id, address, self._directory, expect, stored.founder, stored.promises, stored.saw)
            return Founding(config.node_id, address, config.bootstrap_expect, stored.founder, stored.promises)
        if config.bootstrap and (has_seeds(config) or config.archive):
            return FirstNode(config.node_id, self._components.addresses["raft"], stored.founder, stored.promises)
        return None

    def _new_newcomer(self, returns: bool, was_spare: bool = False) -> Newcomer | None:
        config = self._config
        if not (config.hosts and config.auto_join):
            return None
        return Newcomer(config.node_id, config.min_voters, config.max_voters, returns, was_spare)

    def meta(self) -> dict[str, str]:
        """Return the metadata that gossip publishes about this node and its quorum."""
        meta = {META_DIRECTORY: self._directory, META_CLUSTER: self._cluster()}
        if self._token and not self._removed:
            meta[META_WANTS] = self._token
        if self._founding is not None:
            meta |= {META_EXPECT: str(self._founding.expect), META_PROMISES: str(self._file.now.promises)}
            if self._file.now.founder:
                meta[META_FOUNDER] = self._file.now.founder
        if isinstance(self._founding, ReplicaFounding):
            meta[META_GROUP] = self._group
        if self._config.hosts and meta[META_CLUSTER] == NO_CLUSTER and (saw := self._file.now.cluster or self._file.now.saw):
            meta[META_SAW] = saw
        return meta

    def waits_for(self) -> str:
        """Return why the quorum keeps this replica from being ready, or "".

        Any thread may call this.
        """
        newcomer = self._newcomer
        return "" if newcomer is None else newcomer.waits_for

    def _cluster(self) -> str:
        raft = self._observed.raft
        started = raft != RaftView()  # Until the first view arrives, this node may have a log.
        if started and not _has_state(raft):
            return NO_CLUSTER
        return self._file.now.cluster or SOME_CLUSTER

    # -- when a view has changed ----------------------------------------------------------------------------------------------

    def views_changed(self, now: float) -> None:
        raft, members = self._observed.raft, self._observed.membership.members
        self._identities.update(raft.servers, members)
        self._file.keep(directories=self._identities.known)
        if self._identities.elsewhere != self._elsewhere:
            self._elsewhere = self._identities.elsewhere
            self._components.raft.send(PeersElsewhere(self._elsewhere))
        self._note("identities", warning_kinds.SERVER_MOVED("; ".join(self._identities.warnings)))
        is_server = any(server.id == self._observed.me for server in raft.servers)
        # An empty node with the address of a former server hears the leader too. It then has a term, but no log of another cluster.
        if is_server or (raft.leader_id and not raft.last_index):
            self._learn_cluster()
        cluster = self._file.now.cluster if is_server else ""
        self._strangers = strangers(cluster, members)
        self._note(TWO_CLUSTERS, warning_kinds.TWO_CLUSTERS("; ".join(two_clusters(cluster, raft.servers, self._strangers))))
        if is_server:
            self._removed = False
        elif self._was_server and raft.configuration_is_news:
            self._removed = True
        self._was_server = is_server
        need = Need.of(self._observed.me, raft)
        if need > self._need and self._newcomer is None:
            self._newcomer = self._new_newcomer(returns=False, was_spare=self._need is Need.SPARE)
        self._need = need
        if raft.leader_id or not is_server:
            self._observed.removed = False
        self._schedule(now)
        if self._founding is not None:
            self._next = now  # The formation of the cluster may have waited for this change.

    def _learn_cluster(self) -> None:
        """Learn the cluster's id from the leader.

        A leader without an id takes the id from another server, or chooses a new one.
        """
        raft, topology, ids = self._observed.raft, self._observed.topology, cluster_ids(self._observed.membership.members)
        if raft.leader_id != self._observed.me:
            cluster = ids.get(raft.leader_id, "")
        elif topology.leads and not self._file.now.cluster:
            cluster = next((ids[server] for server in sorted(server.id for server in raft.servers) if server in ids), secrets.token_hex(8))
        else:
            return
        if cluster:
            self._file.keep(cluster=cluster)

    def _schedule(self, now: float) -> None:
        """Run the regular checks only while there is something to check."""
        raft = self._observed.raft
        leads_in = raft.term if self._observed.topology.leads else None
        if leads_in != self._leads_in:
            self._leads_in = leads_in
            self._policy.begin()
            self._note("conflicts", NO_WARNING)
        address = self._components.addresses["raft"]
        moved = bool(self._elsewhere) or any(server.id == self._observed.me and server.address != address for server in raft.servers)
        manages = leads_in is not None and (moved or self._config.auto_join or self._config.remove_dead_after)
        if not self._unheard_leader():
            self._ask_leader_at = None
        elif self._ask_leader_at is None:
            self._ask_leader_at = now + LEADERLESS
        if not manages and not self._is_second_cluster(raft) and self._ask_leader_at is None and not self.waits_for():
            self._next = None
        elif self._next is None:
            self._next = now

    def left(self, server: str) -> None:
        """Note that an operator has asked this leader to remove `server`."""
        self._policy.removed_by_operator(server, self._observed.membership.members)

    def file_failed(self, error: CoterieError) -> None:
        """Warn that the quorum file could not be written.

        After a restart, the node learns the file's content again.
        """
        self._note("quorum file", warning_kinds.QUORUM_FILE(str(error)))

    # -- regular checks -------------------------------------------------------------------------------------------------------

    def next_time(self) -> float | None:
        return None if self._busy else self._next

    def on_wake(self, now: float) -> None:
        if self._busy or self._next is None or now < self._next:
            return
        self._next = now + CHECK_EVERY

        def received(asked: LightFuture) -> None:
            if asked.error is None:
                self._check(asked.get(timeout=0), now)

        self._wait_for(self._components.raft.ask(GetRaftView(), block=False), received)

    def _wait_for(self, future: LightFuture, then: Callable[[LightFuture], None]) -> None:
        """Suspend the regular checks until `future` is resolved, and then call `then`."""
        self._busy = True

        def resolved(future: LightFuture) -> None:
            self._busy = False
            then(future)

        self._when_done(future, resolved)

    def _check(self, raft: RaftView, now: float) -> None:
        if self._founding is not None:
            self._form_cluster(self._founding, raft, now)
        if self._newcomer is not None:
            self._newcomer.update(raft, self._observed.membership.members, now)
            if not self._newcomer.waits_for:
                self._newcomer = None
                self._changed()
        if self._is_second_cluster(raft):
            self._ask_first_cluster()
        elif raft.role == "leader" and raft.ready and self._leads_in == raft.term:
            addresses = {**self._elsewhere, self._observed.me: self._components.addresses["raft"]}
            step = self._policy.next_step(raft, self._observed.membership.members, addresses, self._file.now.cluster, now)
            automatic = self._components.config.remove_dead_after
            remedy = "wait until the leader removes {}" if automatic else "remove {} from the quorum"
            conflicts = (
                f"{name} can't join the quorum, because {server} has the same Raft address; if {name} has replaced {server}, {remedy.format(server)}"
                for name, server in self._policy.conflicts.items()
            )
            self._note("conflicts", warning_kinds.ADDRESS_CONFLICT("; ".join(conflicts)))
            if step is not None:
                self._take(step, now)
        elif self._ask_leader_at is not None and now >= self._ask_leader_at:
            self._ask_leader_at = now + LEADERLESS
            self._ask_leader(self._unheard_leader())

    def _take(self, step: QuorumStep, now: float) -> None:
        def done(asked: LightFuture) -> None:
            if asked.error is not None and not isinstance(asked.error, AlreadyMember):
                self._log.warning("could not change the quorum (%s %s): %s", step.kind, step.id, asked.error)
            self._policy.done(step, asked.error is not None, now)

        if step.kind in ("learn", "promote") and step.id in self._observed.topology.lacking(OLDEST_PEER):
            self._log.warning("%s can't join the quorum, because its version of coterie is too old; see `coterie status`", step.id)
            self._policy.done(step, True, now)
            return
        self._requested(step.id, f"the leader itself: {step.why}")
        self._wait_for(self._components.raft.ask(ChangeQuorum(step.kind, step.id, step.address, now + CHANGE_TIMEOUT), block=False), done)

    def _form_cluster(self, founding: Founding | FirstNode | ReplicaFounding, raft: RaftView, now: float) -> None:
        """Form a cluster, unless this node is already part of one."""
        if _has_state(raft):
            self._founding = self._next = None
            self._note("founding", NO_WARNING)
            self._schedule(0.0)
            return
        membership = self._observed.membership
        if isinstance(founding, ReplicaFounding):
            decision = founding.decide(membership, now)
        else:
            decision = founding.decide((*membership.members, *membership.unheard), _unanswered(membership), self._directory[:8])
        # A node that knows of a cluster only joins, and so never waits for the archive.
        joins = not decision.servers and (decision.saw or cluster_ids(membership.members))
        patience = LONG_WAIT if isinstance(founding, ReplicaFounding) else math.inf
        # Any other obstacle comes first. A silent host may have the cluster, and then a restore would make a second one.
        is_agreeing = decision.servers or (decision.group if isinstance(founding, ReplicaFounding) else decision.founder)
        if not joins and (obstacle := self._components.founding_obstacle()) and is_agreeing:
            patience = ARCHIVE_WAIT if decision.servers else patience
            decision = attrs.evolve(decision, servers=(), note=obstacle)
        is_news = decision.note != self._notes.get("founding", "")
        if is_news or not decision.note:
            self._warn_at = now + patience
        elif now >= self._warn_at:
            self._warn_at = math.inf
            self._log.warning("%s", decision.note)
        self._note("founding", warning_kinds.FOUNDING(decision.note))
        before = self.meta()
        self._file.promise(decision.founder, decision.promises, decision.saw)
        self._group = decision.group
        if decision.founder:
            self._components.raft.send(FoundingAgreed())
        if decision.servers:
            self._log.info("forming the cluster with %s", ", ".join(name for name, _ in decision.servers))
            report_founding(self._config, self._log)
            self._components.raft.send(Bootstrap(decision.servers))
        if self.meta() != before or (is_news and self._config.archive):
            # This call publishes the promise in gossip, where the other nodes wait for it. It also updates the note in errors.
            self._changed()

    def _is_second_cluster(self, raft: RaftView) -> bool:
        """Return whether this node formed a cluster alone while gossip shows another.

        The node may have stopped leading, because Raft learned from a candidate that this node has lost its disk.
        """
        return bool(self._strangers) and formed_alone(raft, self._observed.me)

    def _ask_first_cluster(self) -> None:
        """Make this node return to the other cluster if it is a voter there.

        Gossip can be forged, so this method asks a node of that cluster over gRPC, which certificates protect.
        """
        addresses = self._observed.topology.grpc_addr
        reachable = [member for member in self._strangers if member in addresses]
        if not reachable:
            return
        member = secrets.choice(reachable)
        cluster = self._strangers[member]
        this_node = (self._observed.me, self._components.addresses["raft"], "voter")

        def answered(asked: LightFuture) -> None:
            if asked.error is not None:
                return
            status: ClusterStatus = asked.get(timeout=0)
            if any((server.id, server.raft_addr, server.suffrage) == this_node for server in status.members):
                why = f"this node formed a cluster alone, but is a voter in cluster {cluster}, as {member} reports"
                self._fail(self._file.leave_own_cluster(why, cluster))

        self._wait_for(self._components.client.status(addresses[member], STATUS_TIMEOUT), answered)

    def _unheard_leader(self) -> str:
        """Return the leader of this cluster that only gossip knows, "" if there is none.

        A leader sends nothing to a server that was removed while it was down or cut off. So the server can't learn of its removal from
        Raft.
        """
        observed, cluster = self._observed, self._file.now.cluster
        if observed.raft.leader_id or observed.removed or observed.stalled or not self._was_server or not cluster:
            return ""
        ours = {m.id: m.meta for m in observed.membership.members if m.state in LIVE and m.meta.get(META_CLUSTER) == cluster}
        ours.pop(observed.me, None)
        term, leader = leader_by_gossip(ours)
        # If the cluster was recovered without this node (`coterie recover`), their records may differ.
        same_history = observed.raft.term <= term < observed.raft.term + FORCED_TERMS
        return leader if same_history and leader in observed.topology.grpc_addr else ""

    def _ask_leader(self, leader: str) -> None:
        """Ask the leader whether this node is still in the quorum.

        If not, this node follows the leader like any member outside the quorum.
        """
        if not leader:
            return
        me = self._observed.me

        def answered(asked: LightFuture) -> None:
            if asked.error is not None or self._unheard_leader() != leader:
                return
            status: ClusterStatus = asked.get(timeout=0)
            if status.role == "leader" and not any(member.id == me and member.suffrage != "none" for member in status.members):
                self._log.warning(
                    "%s was removed from the quorum while it was down or cut off, as %s reports; to vote again, it must join", me, leader
                )
                self._observed.removed = True
                self._changed()

        self._wait_for(self._components.client.status(self._observed.topology.grpc_addr[leader], STATUS_TIMEOUT), answered)

    def _note(self, subject: str, text: StatusWarning) -> None:
        if not text:
            self._notes.pop(subject, None)
        elif self._notes.get(subject) != text:
            (self._log.error if subject == TWO_CLUSTERS else self._log.info)("%s", text)
            self._notes[subject] = text


def _has_state(raft: RaftView) -> bool:
    return bool(raft.term or raft.last_index or raft.servers)


def _unanswered(membership: MembershipView) -> str:
    """Return why a seed has not answered yet, "" if all seeds have answered."""
    if not membership.sought:
        return "the seeds are not known yet"
    missing = [f"{seed}: {state}" for seed, state in membership.seeds.items() if state not in ("reached", "this node")]
    if missing:
        return f"a seed does not answer ({'; '.join(missing[:3])})"
    return next(iter(membership.discovery), "")

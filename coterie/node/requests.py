"""Handles the application's writes and reads, and the operator's requests.

The leader's handler answers writes and reads. Therefore `Router` forwards these requests to the leader, or waits until there is one.
Requests to change the quorum are not forwarded. A node that doesn't lead answers them with NotLeader and the leader's address. All code
runs in the supervisor's thread, unless a comment says otherwise.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import attrs
import pykka

from coterie.actors.errors import (
    CoterieError,
    HandlerFailed,
    Indeterminate,
    InvalidRequest,
    NoQuorum,
    NotLeader,
    Overloaded,
    StorageError,
    Unreachable,
)
from coterie.actors.handler_messages import HandleRead, HandleWrite
from coterie.actors.handler_registration import complete
from coterie.actors.messages import DeleteTopics, Join, Joined, Leave, Left, Read, RegisterHandler, SetRetention, TransferLeadership, Write
from coterie.actors.quorum.topology import (
    META_CLUSTER,
    META_HTTP,
    META_LEADS,
    META_MGMT,
    META_RAFT,
    NO_CLUSTER,
    SOME_CLUSTER,
    Observed,
    live_member,
)
from coterie.actors.raft.messages import (
    ChangeQuorum,
    GetRaftReport,
    Leadership,
    RaftReport,
    ReadIndex,
    ReadPoint,
)
from coterie.actors.replication.messages import GetReplicationView, Topology
from coterie.actors.replication.publish_checks import check_timeout
from coterie.actors.runtime import LightFuture, Ref, WhenDone, gather
from coterie.actors.runtime.futures import refused, then
from coterie.actors.tracing import current_context
from coterie.node.start import Components
from coterie.node.warnings import old_members
from coterie.transport.addresses import parse_address
from coterie.transport.errors import AddressError
from coterie.transport.quota import Quota

CONFIRM_PATIENCE: Final = 2.0  # A call in the handler's thread waits this many seconds for a quorum to confirm the leader.
RETRY_PAUSE: Final = 0.05  # A refused request is sent again after this many seconds.
MAX_WAITING: Final = 65_536  # This many writes and reads may wait for an answer on this node, and as many in its handler's inbox.
MAX_WAITING_BYTES: Final = 256 << 20
LAST_TRY: Final = 0.25  # A refused request is always retried while at least this many seconds are left (see `may_be_sent`).


class Requests:
    """Checks requests, and passes them to the actors that carry them out.

    Each method resolves `reply`, or raises InvalidRequest.

    Args:
        when_done: `Actor.when_done` of the supervisor.
        leaves: Called with the id of a server that an operator removes from the quorum.
        requested: Called with the id of a server, and with who asked to add or remove it. The id is "" for a transfer of leadership.
    """

    def __init__(
        self,
        components: Components,
        observed: Observed,
        router: Router,
        when_done: WhenDone,
        leaves: Callable[[str], object],
        requested: Callable[[str, str], object],
    ) -> None:
        self._components, self._observed, self._router, self._when_done = components, observed, router, when_done
        self._leaves, self._requested = leaves, requested
        self._handler: Any = None
        self._keeps_order = False
        self._unanswered = Quota(MAX_WAITING, MAX_WAITING_BYTES)
        # A request stays in the inbox of a handler that hangs, also after its deadline.
        self._at_handler = Quota(MAX_WAITING, MAX_WAITING_BYTES)

    def register(self, message: RegisterHandler) -> bool:
        """Deliver to a handler. Returns True."""
        message = complete(message)
        handler = message.ref
        if message.name:
            self._components.replication.add_handler(message)
        elif self._handler is None or handler.actor_urn != self._handler.actor_urn or message.keeps_order != self._keeps_order:
            self._handler, self._at_handler = handler, Quota(MAX_WAITING, MAX_WAITING_BYTES)
            self._keeps_order = message.keeps_order
            self._components.set_handler(handler, message.keeps_order)
        return True

    # -- writes and reads -----------------------------------------------------------------------------------------------------

    def write(self, message: Write, reply: LightFuture, forwarded: bool = False) -> None:
        """Resolve `reply` with the bytes that the leader's handler returns.

        Args:
            forwarded: Another node has forwarded the request, so don't forward it again.
        """
        op, data, client, trace = message.op, message.data, self._components.client, current_context()
        self._route(
            HandleWrite(op, data, trace, self._observed.me),
            message,
            reply,
            lambda address, left: client.write(address, op, data, left, trace),
            forwarded,
            lambda address, left: self._components.interop.write(address, op, data, left),
        )

    def read(self, message: Read, reply: LightFuture, forwarded: bool = False) -> None:
        """Like `write`, for a read.

        Reads with a `consistency` arrive here only after the actor for such reads has stopped.
        """
        if message.consistency is not None:
            raise NoQuorum(f"read {message.op!r}: this node is stopping, and nothing was read; ask another node")
        op, data, client, trace = message.op, message.data, self._components.client, current_context()
        self._route(
            HandleRead(op, data, trace, self._observed.me),
            message,
            reply,
            lambda address, left: client.read(address, op, data, left, trace),
            forwarded,
        )

    def _route(
        self,
        call: HandleWrite | HandleRead,
        message: Write | Read,
        reply: LightFuture,
        there: Callable[[str, float], LightFuture],
        forwarded: bool,
        foreign: Callable[[str, float], LightFuture] | None = None,
    ) -> None:
        name = f"{type(message).__name__.lower()} {call.op!r}"
        if not isinstance(call.op, str) or not isinstance(call.data, (bytes, bytearray, memoryview)):
            raise InvalidRequest(f"{name}: op must be a string, and data must be bytes")
        deadline, size = self._deadline(message), _size(call)
        if not self._unanswered.take(size):
            text = f"too many writes and reads wait on this node: {self._unanswered}; send fewer at once"
            raise Overloaded(f"{name} was not carried out, because {text}", reason="queue_full")
        reply.on_done(partial(self._unanswered.release, size))
        self._router.place(RoutedRequest(name, reply, deadline, lambda: self._ask_handler(call), there, forwarded, foreign))

    def _ask_handler(self, call: HandleWrite | HandleRead) -> LightFuture:
        """Confirm with a quorum that this node leads, then ask the handler.

        Otherwise a leader that was cut off could answer with stale data.
        """
        handler, me = self._handler, self._observed.me
        if handler is None:
            raise InvalidRequest(f"op={call.op!r}: no handler is registered on the leader {me!r}; register one there")
        if not self._at_handler.take(_size(call)):
            text = f"too many writes and reads wait for the handler of {me!r}: {self._at_handler}; find out why it is slow"
            raise Overloaded(f"op={call.op!r} was not carried out, because {text}", reason="queue_full")
        answer, raft = LightFuture(), self._components.raft
        answer.on_done(partial(self._at_handler.release, _size(call)))
        by_lease = not self._observed.topology.foreign  # A go-cluster voter has its own election timeout, so a lease proves nothing.
        confirmed: LightFuture = raft.ask(ReadIndex(), block=False)

        def ask() -> None:
            """Ask the handler. Runs in the Raft actor's thread."""
            if confirmed.error is not None:
                answer.fail(confirmed.error if isinstance(confirmed.error, CoterieError) else NotLeader())
                return
            check = _StillLeads(raft, by_lease, confirmed.get(timeout=0).leadership)
            handled: LightFuture = handler.ask(attrs.evolve(call, leadership=check), block=False)
            handled.on_done(lambda: answered(handled))

        def answered(handled: LightFuture) -> None:
            if isinstance(handled.error, pykka.ActorDeadError):
                answer.fail(HandlerFailed(f"op={call.op!r}: the handler actor of {me!r} is dead and did nothing; register another one"))
            else:
                handled.pass_to(answer)

        confirmed.on_done(ask)
        return answer

    # -- the quorum -----------------------------------------------------------------------------------------------------------

    def join(self, message: Join, reply: LightFuture) -> None:
        """Resolve `reply` with Joined. Raises AlreadyMember, NotLeader."""
        _check_id(message.id, "the server that joins")
        deadline = self._deadline(message)
        self._check_leads()
        if not message.raft_addr:
            message = attrs.evolve(message, raft_addr=self._announced(message.id))
        server = next((s for s in self._observed.raft.servers if s.id == message.id), None)
        # Skip the checks if the request repeats an earlier join.
        if server is None or (server.suffrage, server.address) != ("voter", message.raft_addr):
            self._check_join(message.id, message.raft_addr)
        change = ChangeQuorum("join", message.id, message.raft_addr, deadline)
        self._requested(message.id, self._requester(message))
        self._pass_on(self._components.raft, change, Joined(message.id, message.raft_addr), reply)

    def _announced(self, member: str) -> str:
        """Return the Raft address that a live member announces in gossip."""
        known = live_member(self._observed.membership, member)
        if known is None or META_RAFT not in known.meta:
            raise Unreachable(
                f"no live member {member!r} announces a Raft address: start it with the gossip address of a member as seed, or give raftAddr"
            )
        return known.meta[META_RAFT]

    def _check_join(self, member: str, raft_addr: str) -> None:
        """Refuse a join that can't succeed according to gossip."""
        try:
            address = parse_address(raft_addr if isinstance(raft_addr, str) else "")
        except AddressError as error:
            raise InvalidRequest(f"raftAddr={raft_addr!r}: {error}") from None
        if not address.dialable:
            raise InvalidRequest(f"raftAddr={raft_addr!r}: give the host and port that the other nodes can dial")
        if refusal := old_members(self._observed.topology).get(member):
            raise InvalidRequest(f"id={member!r}: {refusal}")
        known = live_member(self._observed.membership, member)
        meta = known.meta if known is not None else {}
        if META_LEADS in meta and member != self._observed.me:
            raise InvalidRequest(
                f"id={member!r}: it leads its own cluster (was it started with bootstrap?); wait a moment if it led this cluster until now. "
                "Otherwise, if you don't need that cluster's data, move the node's data directory away, and start it without bootstrap"
            )
        ours, theirs = self._components.quorum_file.now.cluster, meta.get(META_CLUSTER, "")
        if ours and theirs not in ("", NO_CLUSTER, SOME_CLUSTER, ours):
            raise InvalidRequest(
                f"id={member!r}: it has the log of another cluster ({theirs}, this one is {ours}); "
                "if you don't need that cluster's data, move the node's data directory away, and start it again"
            )
        announced = meta.get(META_RAFT, "")
        if announced and announced != raft_addr and parse_address(announced).port != address.port:
            raise InvalidRequest(f"raftAddr={raft_addr!r}: {member!r} announces the Raft address {announced}; use that address")

    def leave(self, message: Leave, reply: LightFuture) -> None:
        """Resolve `reply` with Left. Raises NotLeader."""
        _check_id(message.id, "the server that leaves")
        deadline = self._deadline(message)
        self._check_leads()
        self._leaves(message.id)
        change, by = ChangeQuorum("leave", message.id, "", deadline), self._requester(message)
        others = [s.id for s in self._observed.raft.servers if s.id != message.id and s.suffrage == "voter"]
        if message.id == self._observed.me and self._observed.topology.leads and others:
            self._requested("", by)
            self._hand_over_and_leave(change, others, reply, by)
        else:
            self._requested(message.id, by)
            self._pass_on(self._components.raft, change, Left(message.id), reply)

    def _hand_over_and_leave(self, change: ChangeQuorum, others: list[str], reply: LightFuture, by: str) -> None:
        """Transfer the leadership, and ask the new leader to remove this node.

        That saves an election. If no other voter takes over, this leader removes itself, and steps down when its removal is committed (Raft
        thesis, 4.2.2).
        """
        raft, client, answer = self._components.raft, self._components.client, Left(change.id)

        def leave(handed: LightFuture) -> None:
            if handed.error is not None:
                self._pass_on(raft, change, answer, reply)
                return
            request = RoutedRequest(
                f"leave {change.id!r}",
                reply,
                change.deadline,
                lambda: then(raft.ask(change, block=False), lambda _: answer),
                lambda address, left: client.leave(address, change.id, left, by),
            )
            self._router.place(request)

        self._when_done(raft.ask(TransferLeadership(self._observed.topology.heir(others)), block=False), leave)

    def transfer(self, message: TransferLeadership, reply: LightFuture) -> None:
        """Resolve `reply` with True. Raises NotLeader."""
        if message.id is not None:
            _check_id(message.id, "the server that should lead, or None")
        # Without a known leader, Raft decides, since this node may have just won an election.
        if self._observed.topology.leader_id or self._observed.stalled:
            self._check_leads()
        self._requested("", self._requester(message))
        self._pass_on(self._components.raft, message, True, reply)

    def change_topics(self, message: DeleteTopics | SetRetention, reply: LightFuture) -> None:
        """Resolve `reply` with True. Raises NotLeader, NoQuorum."""
        self._check_leads()
        self._pass_on(self._components.publisher, message, True, reply)

    def _check_leads(self) -> None:
        topology = self._observed.topology
        if not topology.leads and topology.leader_id != self._observed.me:
            raise NotLeader(topology.leader_id, self._observed.mgmt_of(topology.leader_id))

    def _requester(self, message: Join | Leave | TransferLeadership) -> str:
        return message.by or f"the application on {self._observed.me}"

    def _deadline(self, message: Any) -> float:
        return time.monotonic() + check_timeout(message.timeout, self._components.config.request_timeout)

    def _pass_on(self, actor: Ref[Any], message: Any, answer: Any, reply: LightFuture) -> None:
        """Ask `actor`, and resolve `reply` with `answer` if it succeeds."""

        def done(asked: LightFuture) -> None:
            error = asked.error
            if isinstance(error, NotLeader):
                error = NotLeader(error.leader_id, self._observed.mgmt_of(error.leader_id))
            if error is not None:
                reply.fail(error)
            else:
                reply.set(answer)

        self._when_done(actor.ask(message, block=False), done)

    # -- reports --------------------------------------------------------------------------------------------------------------

    def report(self, reply: LightFuture) -> None:
        """Resolve `reply` with a RaftReport."""
        components = self._components
        asks = [components.raft.ask(GetRaftReport(), block=False), components.publisher.ask(GetReplicationView(most=0), block=False)]

        def report() -> RaftReport:
            raft, replication = (asked.get(timeout=0) for asked in asks)
            return self._completed(raft, replication.applied_index)

        self._when_done(gather(asks), lambda _: reply.settle(report))

    def _completed(self, report: RaftReport, applied_index: int) -> RaftReport:
        """Add to the report what the Raft actor does not know."""
        topology, components = self._observed.topology, self._components
        leader = report.leader_id if topology.in_quorum else topology.leader_id
        meta = next((member.meta for member in self._observed.membership.members if member.id == leader), {})
        size, store = None, components.stores.get("raft")
        if store is not None:
            with contextlib.suppress(StorageError):  # The store is closed if the node is stopping.
                size = store.usage().used_bytes
        return attrs.evolve(
            report,
            applied_index=applied_index,
            leader_id=leader,
            leader_http=meta.get(META_HTTP) or meta.get(META_MGMT, ""),
            log_bytes=size,
            fsync=components.metrics.disk_times(),
        )


def _check_id(server: Any, what: str) -> None:
    if not isinstance(server, str) or not server:
        raise InvalidRequest(f"id={server!r}: give the node_id of {what}")


class _StillLeads:
    """Checks for one call that this node still leads.

    The leader may have changed while the call waited in the handler's inbox.

    Args:
        by_lease: Whether the leader may rely on its lease.
        leadership: The leadership that was confirmed when the call was sent.
    """

    def __init__(self, raft: Ref[ReadIndex], by_lease: bool, leadership: Leadership) -> None:
        self._raft, self._by_lease, self._leadership = raft, by_lease, leadership

    def confirm(self) -> int:
        """Return the term in which this node leads. Runs in the handler's thread.

        Asks the Raft actor only if the lease has expired or can't be used.
        """
        if self._by_lease and time.monotonic() < self._leadership.until:
            return self._leadership.term
        try:
            point: ReadPoint = self._raft.ask(ReadIndex(self._by_lease), timeout=CONFIRM_PATIENCE)
        except pykka.Timeout, pykka.ActorDeadError:
            raise NotLeader() from None
        return point.leadership.term


def _size(call: HandleRead) -> int:
    return len(call.op) + len(call.data)


@attrs.define(eq=False)
class RoutedRequest:
    """A request that the leader must carry out.

    Attributes:
        here: Carries the request out on this node if it leads. Returns a future.
        there: Sends the request to the leader, given the leader's address and the seconds left. Returns a future.
        forwarded: Another node has forwarded the request. It must not be forwarded again.
        foreign: Like `there`, for a go-cluster leader. None if such a leader does not support the request.
        refusal: The error of the last attempt, in which the request was not carried out.
        took: Seconds that the last attempt took.
    """

    name: str
    reply: LightFuture
    deadline: float
    here: Callable[[], LightFuture]
    there: Callable[[str, float], LightFuture]
    forwarded: bool = False
    foreign: Callable[[str, float], LightFuture] | None = None
    refusal: CoterieError | None = None
    retry_at: float = 0.0
    took: float = 0.0
    started: float = 0.0

    def may_be_sent(self, now: float) -> bool:
        """Return whether the retry pause is over, and an answer can arrive in time."""
        if self.refusal is not None and self.deadline - now < min(max(RETRY_PAUSE, 2 * self.took), LAST_TRY):
            return False
        return now >= self.retry_at

    def fail(self, error: CoterieError) -> None:
        if not self.reply.done:
            self.reply.fail(error)


class Router:
    """Passes requests to the leader, and retries them until their deadlines.

    A request is retried only if it was certainly not carried out. All other errors go to the caller.
    """

    def __init__(self, me: str, when_done: WhenDone) -> None:
        self._me, self._when_done = me, when_done
        self._topology = Topology()
        self._waiting: list[RoutedRequest] = []  # These requests wait for a leader, or for the end of the pause after a refusal.
        self._sent: list[RoutedRequest] = []

    def place(self, request: RoutedRequest) -> None:
        """Carry the request out on this node, send it to the leader, or let it wait."""
        now, topology = time.monotonic(), self._topology
        leader = topology.leader_id
        if topology.leads:
            self._attempt(request, request.here)
        elif request.forwarded:
            request.fail(topology.not_leader())
        elif leader and leader != self._me and leader in topology.grpc_addr and request.may_be_sent(now):
            self._attempt(request, lambda: request.there(topology.grpc_addr[leader], request.deadline - now))
        elif topology.foreign_leader and request.may_be_sent(now) and (foreign := request.foreign) is not None:
            self._attempt(request, lambda: foreign(topology.foreign_leader, request.deadline - now))
        else:
            if topology.foreign_leader and request.foreign is None:
                request.refusal = Unreachable(f"the leader {leader} is a go-cluster node, which does not support this request")
            self._waiting.append(request)

    def _attempt(self, request: RoutedRequest, start: Callable[[], LightFuture]) -> None:
        self._sent.append(request)
        request.started = time.monotonic()
        try:
            future = start()
        except CoterieError as error:
            self._settle(request, refused(error))
        else:
            self._when_done(future, lambda future: self._settle(request, future))

    def _settle(self, request: RoutedRequest, future: LightFuture) -> None:
        if request not in self._sent:
            return  # The request has already timed out.
        self._sent.remove(request)
        if isinstance(future.error, (NotLeader, Unreachable)) and not request.forwarded:
            now = time.monotonic()
            request.refusal, request.took, request.retry_at = future.error, now - request.started, now + RETRY_PAUSE
            self._waiting.append(request)
        else:
            future.pass_to(request.reply)

    def topology_changed(self, topology: Topology) -> None:
        self._topology = topology
        self._place_waiting()

    def _place_waiting(self) -> None:
        waiting, self._waiting = self._waiting, []
        for request in waiting:
            self.place(request)

    def next_time(self) -> float | None:
        """Return when to call `expire`."""
        times = [request.deadline for request in (*self._waiting, *self._sent)]
        times += [request.retry_at for request in self._waiting if request.retry_at > 0]
        return min(times, default=None)

    def expire(self, now: float) -> None:
        """Fail requests past their deadline, and retry those whose pause is over."""
        for request in [r for r in self._sent if r.deadline <= now]:
            self._sent.remove(request)
            request.fail(
                Indeterminate(
                    f"{request.name}: no answer within its deadline; the request may still be carried out (a handler that waits for itself never answers)"
                )
            )
        for request in [r for r in self._waiting if r.deadline <= now]:
            self._waiting.remove(request)
            reason = f": {request.refusal}" if request.refusal is not None else self._topology.in_no_quorum
            request.fail(NoQuorum(f"{request.name}: no leader answered within the deadline{reason}; the request was not carried out"))
        for request in self._waiting:
            if request.retry_at <= now:
                request.retry_at = 0.0
        self._place_waiting()

    def close(self) -> None:
        for request in self._waiting:
            request.fail(NoQuorum(f"{request.name}: the node stopped; the request was not carried out"))
        for request in self._sent:
            request.fail(Indeterminate(f"{request.name}: the node stopped before the outcome was known"))
        self._waiting, self._sent = [], []

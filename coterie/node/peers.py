"""Connects this node's replication to the other nodes, in both directions.

Any thread may read `Peers.topology`, because the supervisor replaces the whole object instead of changing it.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, TypeVar

from coterie.actors.buffer.arriving_tables import ArrivingRows
from coterie.actors.buffer.contract import ReplicationBuffer, StateHead, StoredBatch
from coterie.actors.buffer.reader import shortfall
from coterie.actors.delivery.positions import KeptPositions, RemotePositions
from coterie.actors.disk.data_dir import POSITIONS_FILE
from coterie.actors.errors import CoterieError, InvalidRequest, NotLeader, Overloaded
from coterie.actors.management.client import AckStream, ForwardLink, NodeClient
from coterie.actors.management.direct import DirectClient, DirectService, Questions
from coterie.actors.management.messages import StateReach, WholeState
from coterie.actors.management.node_api import NodePorts, State, StoredPosition, refuse
from coterie.actors.management.subscriptions import ReplicationPorts, Subscription, Tail
from coterie.actors.quorum.topology import META_RAFT
from coterie.actors.raft.log import RaftLog
from coterie.actors.raft.messages import MakeDurable, TakeSnapshot
from coterie.actors.replication.following import FollowStream
from coterie.actors.replication.messages import (
    AcksArrived,
    AcksWanted,
    ForwardedBatch,
    HandlerTrouble,
    SessionClosed,
    StoreSettings,
    Topology,
)
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.futures import refused, then
from coterie.actors.state_file import StateFile
from coterie.node.delivery.handover import ask_copies
from coterie.node.replication import PeerLinks, Replication
from coterie.node.warnings import MemberWarnings
from coterie.proto.command import STATE_TOPIC
from coterie.proto.command_state import decode_block
from coterie.proto.errors import WireError
from coterie.proto.raft_codec import encode_configuration
from coterie.proto.state_rows import is_of_rows
from coterie.state.messages import RenewLease, StateRead
from coterie.transport.logs import Log
from coterie.transport.tls import Tls

SHARE_PAUSE: Final = 0.5  # The node reports the subscribers' positions at this interval, in seconds.
SHARE_TIMEOUT: Final = 2.0  # Sending one position may take this many seconds.
REPEATED: Final = 50  # This many positions are sent again every few seconds, for nodes that have restarted.

T = TypeVar("T")


class Peers:
    """Provides the connections between this node's replication and the other nodes.

    Args:
        directory: The data directory. None if the node has none.

    Attributes:
        topology: The latest topology.
        replication: None until publishing has started. Until then, other nodes get NotLeader.
        warnings: The warnings of other members.
        call_back: See `NodePorts`. The supervisor sets it.
        compare: See `NodePorts`. Set it before `node_ports`.
        direct: Serves the direct streams of other voters.
    """

    def __init__(self, node_id: str, client: NodeClient, directory: Path | None, tls: Tls | None = None, owner_only: bool = False) -> None:
        self.topology = Topology()
        self.replication: Replication | None = None
        self.warnings = MemberWarnings()
        self.call_back: Callable[[str, str, str], tuple[Sequence[str], bool]] = refuse
        self.compare: Callable[[bytes], bytes] = refuse
        self._node_id, self._client, self._directory = node_id, client, directory
        self.direct = DirectService(
            node_id, NodePorts(self._forwarded, self._session_closed, self._acks_arrived, read_from=self._read_from)
        )
        self._direct_client = DirectClient(node_id, tls, self._direct_refused, owner_only)
        self._only_grpc = ("", 0)  # A direct stream has failed with this leader in this term.
        self._kept = KeptPositions(directory / POSITIONS_FILE if directory is not None else None)
        self._lock = threading.Lock()
        self._acks: tuple[str, AckStream] | None = None  # This pair holds the leader's id and the stream of acknowledgements to it.
        # This flag is true if the leader says when somebody waits for an acknowledgement, as it does on a direct stream.
        self._asks_for_acks = False
        self._questions: tuple[str, Questions] | None = None  # This pair holds the leader's id and the stream for read indexes.
        self._closed = False
        self._shared_at = 0.0  # This node last sent the subscribers' positions to the other nodes at this time.

    # -- from this node to others ---------------------------------------------------------------------------------------------

    def links(self, buffer: ReplicationBuffer) -> PeerLinks:
        return PeerLinks(
            leader=self,
            send_acks=self._send_acks,
            asks_for_acks=lambda: self._asks_for_acks,
            want_acks=self.direct.want_acks,
            follow=self._open_stream,
            read_index=self._read_index,
            renew=self._renew,
            ask_outcomes=self._ask_outcomes,
            positions=RemotePositions(self._node_id, self._client, lambda: self.topology),
            copies=lambda cursors: ask_copies(self._node_id, self._client, self.topology, cursors),
            fetch_state=StateFetch(self._node_id, self._client, lambda: self.topology, self._directory, buffer),
        )

    def connect(self, member: str, opener: Callable[[NodeClient, str], T]) -> T | None:
        """Open a stream to `member` with `opener(client, address)`.

        Returns None if the member can't be reached now.
        """
        address = self.topology.grpc_addr.get(member, "")
        if not address:
            return None
        try:
            return opener(self._client, address)
        except CoterieError:
            return None

    def _direct_address(self, leader_id: str) -> str:
        """Return the Raft address for direct streams to a leader, or "" to use gRPC.

        Only voters use them, since other members need no access to the Raft port.
        """
        topology = self.topology
        voters = {voter.id: voter.meta or {} for voter in topology.voters}
        if self._closed or self._node_id not in voters or leader_id not in topology.grpc_addr:
            return ""
        return voters.get(leader_id, {}).get(META_RAFT, "") if (leader_id, topology.term) != self._only_grpc else ""

    def _direct_refused(self, leader_id: str) -> None:
        self._only_grpc = leader_id, self.topology.term

    def open(self, leader_id: str, on_reply: Callable[..., Any], on_closed: Callable[[Exception | None], Any]) -> ForwardLink | None:
        """Open a session for forwarded publishes. See `LeaderLink`."""
        if address := self._direct_address(leader_id):
            return self._direct_client.open_link(address, leader_id, on_reply, on_closed)
        return self.connect(leader_id, lambda client, address: client.open_link(address, on_reply, on_closed))

    def _open_stream(
        self,
        leader_id: str,
        cursors: dict[str, int],
        on_batches: Callable[[list[StoredBatch], int], None],
        on_closed: Callable[[Exception | None], None],
    ) -> Any:
        cursors = {STATE_TOPIC: 1, **cursors}  # The leader sends the shared state only to a subscriber that names it.
        return self.connect(leader_id, lambda client, address: client.follow(address, cursors, on_batches, on_closed))

    def _read_index(self, leader_id: str, lease: bool, timeout: float, channel: str) -> LightFuture:
        if direct := self._direct_address(leader_id):
            with self._lock:
                before = self._questions
                if before is None or before[0] != leader_id or before[1].ended:
                    self._questions = leader_id, self._direct_client.open_questions(direct, leader_id)
                questions = self._questions
            assert questions is not None
            if before is not None and before is not questions:
                before[1].close()
            return questions[1].ask(lease, channel)
        address = self.topology.grpc_addr.get(leader_id, "")
        return self._client.read_index(address, lease, timeout, channel) if address else refused(NotLeader())

    def _renew(self, leader_id: str, processes: tuple[str, ...], timeout: float) -> LightFuture:
        address = self.topology.grpc_addr.get(leader_id, "")
        return self._client.renew_lease(address, processes, timeout) if address else refused(NotLeader())

    def _ask_outcomes(self, question: bytes, timeout: float) -> LightFuture:
        """Ask the leader, or any other member if this node knows none."""
        topology = self.topology
        others = {member: address for member, address in topology.grpc_addr.items() if address and member != self._node_id}
        if not others:
            return refused(NotLeader())
        return self._client.outcomes(others.get(topology.leader_id) or random.choice(list(others.values())), question, timeout)

    def _send_acks(self, leader_id: str, acks: dict[str, int], announce: bool, troubles: Sequence[HandlerTrouble] | None) -> bool:
        """Send acknowledgements to a leader.

        Returns False if that failed. Delivery then sends an announcement later.
        """
        with self._lock:
            stream = self._ack_stream(leader_id, announce)
        return stream is not None and stream.send(acks.items(), announce, troubles)

    def _ack_stream(self, leader_id: str, announce: bool) -> AckStream | None:
        """Return the stream for acknowledgements to this leader, or None.

        A new stream must begin with an announcement, because the leader forgets the old stream's acknowledgements.
        """
        direct = self._direct_address(leader_id) if announce else ""
        if self._acks is not None and self._acks[0] == leader_id and (self._asks_for_acks or not direct):
            return self._acks[1]
        if self._acks is not None:
            self._acks[1].close()
            self._acks = None
        if self._closed or not announce:
            return None
        self._asks_for_acks, ended = bool(direct), lambda error: self._acks_ended(leader_id)
        stream = (
            self._direct_client.open_acks(direct, leader_id, self._acks_wanted, ended)
            if direct
            else self.connect(leader_id, lambda client, address: client.open_acks(address, ended))
        )
        if stream is not None:
            self._acks = (leader_id, stream)
        return stream

    def _acks_wanted(self) -> None:
        if self.replication is not None:
            self.replication.delivery.send(AcksWanted())

    def _acks_ended(self, leader_id: str) -> None:
        with self._lock:
            if self._acks is not None and self._acks[0] == leader_id:
                self._acks = None

    def tidy(self) -> None:
        """Remove old subscribers from the metrics, and share subscribers' positions.

        Called every few seconds, and when the topology changes.
        """
        if self.replication is not None:
            self.replication.subscriptions.tidy()
            self._share_subscribers(self.replication, 0.0, REPEATED)

    def _share_subscribers(self, replication: Replication, pause: float, repeated: int = 0) -> None:
        """Send the subscribers' positions to the other nodes.

        A lost report does no harm, because later positions replace it.

        Args:
            pause: Minimum number of seconds between two reports.
            repeated: How many positions to send again although they have not changed.
        """
        now = time.monotonic()
        with self._lock:
            if now - self._shared_at < pause or self._closed:
                return
            self._shared_at = now
        others = [address for member, address in self.topology.grpc_addr.items() if member != self._node_id]
        subscriptions = replication.subscriptions
        for subscriber, topic, seq in dict.fromkeys((*subscriptions.take_moved(), *subscriptions.take_repeated(repeated))):
            for address in others:
                self._client.ack(address, subscriber, topic, seq, SHARE_TIMEOUT)

    def close(self) -> None:
        with self._lock:
            self._closed = True
            if self._acks is not None:
                self._acks[1].close()
                self._acks = None
        self._direct_client.close()

    # -- from other nodes to this one -----------------------------------------------------------------------------------------

    def node_ports(self, log: RaftLog, buffer: ReplicationBuffer) -> NodePorts:
        """Return the functions that other nodes may call on this node."""
        state = StateForOthers(self._node_id, log, buffer, self._ask_publisher)
        return NodePorts(
            forwarded=self._forwarded,
            session_closed=self._session_closed,
            acks=self._acks_arrived,
            follow=self._follow,
            read_from=self._read_from,
            renew=self._renew_lease,
            outcomes=self._outcomes,
            compare=self.compare,
            state=self._handler_state,
            reach=state.reach,
            whole=state.whole,
            store_settings=lambda settings: self._running().publisher.ask(StoreSettings(settings), block=False),
            stored_settings=lambda: (self._running().applied[0], self._running().stored_settings),
            keep_positions=self._kept.keep,
            positions=self._positions,
            shortfall=lambda cursors: shortfall(buffer, cursors),
            # The lambda is needed, because `call_back` is replaced later.
            call_back=lambda *request: self.call_back(*request),  # noqa: PLW0108
            warnings=lambda member, texts, failed: self.warnings.take(member, texts, failed, time.monotonic()),
        )

    def _running(self) -> Replication:
        """Return the replication. Raises NotLeader until publishing has started."""
        if self.replication is None:
            raise self.topology.not_leader()
        return self.replication

    def _ask_publisher(self, question: Any) -> LightFuture | None:
        return None if self.replication is None else self.replication.publisher.ask(question, block=False)

    def _forwarded(self, session: Any, forward_id: int, data: bytes, reply: Callable[..., None], trace: str) -> None:
        replication = self.replication
        if replication is None or not replication.publisher.run(ForwardedBatch(session, forward_id, data, reply, trace)):
            reply(forward_id, None, NotLeader())

    def _session_closed(self, session: Any) -> None:
        if self.replication is not None:
            self.replication.publisher.send(SessionClosed(session))

    def _acks_arrived(
        self, node_id: str, seqs: dict[str, int], announce: bool, reads: int, troubles: Sequence[HandlerTrouble] | None
    ) -> None:
        if self.replication is not None:
            self.replication.subscribers.acks_arrived(AcksArrived(node_id, seqs, announce, troubles))

    def _follow(self, node_id: str, cursors: dict[str, int]) -> FollowStream:
        replication = self._running()
        if not self.topology.leads:
            raise self.topology.not_leader()
        return replication.hub.open(cursors)

    def _read_from(self, lease: bool, channel: str) -> LightFuture:
        if self.replication is None:
            return refused(NotLeader())
        # A go-cluster voter has its own election timeout, so a lease proves nothing.
        return self.replication.read_from(lease and not self.topology.foreign, channel)

    def _renew_lease(self, node_id: str, processes: tuple[str, ...]) -> LightFuture:
        return refused(NotLeader()) if self.replication is None else self.replication.state.ask(RenewLease(node_id, processes), block=False)

    def _outcomes(self, question: bytes) -> LightFuture:
        answer: LightFuture = self._running().state.ask(StateRead("session", question), block=False)
        return answer

    def _handler_state(self, at_least: int, channel: str) -> State | None:
        return self.replication.handler_state(at_least, channel) if self.replication is not None else None

    def _positions(self, node_id: str, ends: bool) -> StoredPosition:
        return self._kept.answer(node_id, self._running().hub.ends(), ends)

    # -- from subscribers that are not coterie nodes ----------------------------------------------------------------------------

    def replication_ports(self) -> ReplicationPorts:
        """Return the functions that subscribers may call over `cluster.v1.Replication`."""
        return ReplicationPorts(self._subscribe, self._ack, lambda node_id: node_id in self.topology.makes, self._tail)

    def _tail(self, pattern: str, first: int | None) -> Tail:
        return self._running().subscriptions.tail(pattern, first)

    def _for_subscriber(self, node_id: str) -> Replication:
        replication = self._running()
        if node_id == self._node_id or node_id in self.topology.grpc_addr:
            raise InvalidRequest(f"nodeId={node_id!r}: a node of this cluster has this name; subscribe under another name")
        return replication

    def _subscribe(self, node_id: str) -> Subscription:
        return self._for_subscriber(node_id).subscriptions.open(node_id)

    def _ack(self, node_id: str, topic: str, seq: int, forwarded: bool) -> None:
        replication = self._for_subscriber(node_id)
        if forwarded:
            replication.subscriptions.heard(node_id, topic, seq)
        else:
            replication.subscriptions.ack(node_id, topic, seq)
            self._share_subscribers(replication, SHARE_PAUSE)


class StateFetch:
    """Fetches a snapshot of the handler's state from another node, the leader first.

    Args:
        topology: Returns the latest topology.
        directory: Directory for the file with the snapshot. None: the system's temporary directory.
    """

    def __init__(
        self, node: str, client: NodeClient, topology: Callable[[], Topology], directory: Path | None, buffer: ReplicationBuffer
    ) -> None:
        self._buffer = buffer
        self._node, self._client, self._topology, self._directory = node, client, topology, directory
        self._log = Log(f"coterie.{node}.commands", node, "commands")

    def __call__(self, channel: str, at_least: int) -> LightFuture:
        """Fetch a snapshot that includes command `at_least`.

        Returns:
            A future with (StateHead, StateFile), or with None if no node has such a snapshot. For the shared state, a third value is
                the filled `Storage` or None. The caller closes both. The future fails if this node can't store the rows.
        """
        topology = self._topology()
        names = sorted(topology.grpc_addr.keys() - {self._node}, key=lambda name: (name != topology.leader_id, name))
        # Only servers of the quorum are asked, because nobody compares the state of other members.
        if channel == STATE_TOPIC and topology.in_quorum:
            names = [name for name in names if name in topology.servers]
        fetched = LightFuture()
        self._ask([topology.grpc_addr[name] for name in names], at_least, channel, fetched)
        return fetched

    def _ask(self, addresses: list[str], at_least: int, channel: str, fetched: LightFuture) -> None:
        """Ask the nodes one after the other, until one has sent a snapshot."""
        if not addresses:
            fetched.set(None)
            return
        if channel == STATE_TOPIC and self._topology().joining:  # While this node joins, another node would copy gigabytes in vain.
            fetched.fail(Overloaded("this node waits for the leader's snapshot"))
            return
        address, *rest = addresses
        try:
            download = _Download(StateFile(self._directory), ArrivingRows(self._buffer, yields=True) if channel == STATE_TOPIC else None)
        except OSError as error:
            self._log.error("could not create a file for a snapshot of the handler's state: %s", error)
            fetched.set(None)
            return

        def ended(error: Exception | None) -> None:
            if error is None and download.complete(at_least):
                storage = () if download.rows is None else (download.rows.storage,)
                fetched.set((download.head, download.file, *storage))
                return
            download.close()
            reason = download.error or error
            if reason is not None:
                self._log.warning("got no snapshot of the handler's state from %s: %s", address, reason)
            if isinstance(download.error, CoterieError):  # The cause is on this node, so asking another one would not help.
                fetched.fail(download.error)
            else:
                self._ask(rest, at_least, channel, fetched)

        def take(head: tuple[int, int, int, int], block: bytes) -> None:
            download.take(head, block)
            # The stream is closed after an error, because gigabytes may follow.
            if download.error is not None and download.stream is not None:
                download.stream.close()  # Closing the stream doesn't call `ended`.
                download.stream = None
                ended(None)

        try:
            download.stream = self._client.handler_state(address, at_least, channel, take, ended)
        except CoterieError as error:
            ended(error)


class _Download:
    """A snapshot of the handler's state that another node is sending."""

    def __init__(self, file: StateFile, rows: ArrivingRows | None) -> None:
        self.rows = rows
        self.file = file
        self.head: StateHead | None = None
        self.stream: Any = None  # This reference keeps the stream alive.
        self.error: Exception | None = None

    def take(self, head: tuple[int, int, int, int], block: bytes) -> None:
        """Take a part of the snapshot: first only the head, then one block per call."""
        if self.error is not None:
            return
        try:
            if self.head is None:
                self.head = StateHead(*head)
                return
            if self.rows is not None and not self.file.blocks and is_of_rows(block):
                self.rows.take(block)
                return
            if self.rows is not None:
                self.rows.decoder.end(self.head.index)  # The rows precede the other blocks, so they are complete now.
            decode_block(block)
            self.file.append(block)
        except (WireError, OSError, CoterieError) as error:
            self.error = error

    def close(self) -> None:
        if self.rows is not None:
            self.rows.close()
        self.file.close()

    def complete(self, at_least: int) -> bool:
        """Return whether the whole snapshot has arrived, and includes command `at_least`."""
        head = self.head
        if head is None or self.error is not None:
            return False
        if head.index < at_least or (head.blocks, head.size) != (self.file.blocks, self.file.size):
            self.error = WireError(
                f"the snapshot includes commands up to {head.index}, and {self.file.blocks} of its {head.blocks} blocks arrived"
            )
            return False
        return True


class StateForOthers:
    """Sends the whole replicated state of this node to another node.

    A node needs this after it has received a go-cluster snapshot, which has no records.

    Args:
        ask: Sends a question to the publisher. Returns a future, or None until publishing has started.
    """

    def __init__(self, node: str, log: RaftLog, buffer: ReplicationBuffer, ask: Callable[[Any], LightFuture | None]) -> None:
        self._node, self._log, self._buffer, self._ask = node, log, buffer, ask

    def reach(self) -> LightFuture:
        """Return a future with a StateReach."""
        return self._then(MakeDurable(), self._reach)

    def _reach(self, applied: int) -> StateReach:
        return StateReach(applied, not applied and not self._log.last_index and not self._buffer.load().topics)

    def whole(self) -> LightFuture:
        """Return a future with a WholeState."""
        return self._then(TakeSnapshot(self._node), self._whole)

    def _whole(self, taken: Any) -> WholeState:
        index, configuration = self._log.configuration_before(taken.index + 1)
        return WholeState(taken, index, encode_configuration(configuration))

    def _then(self, question: Any, convert: Callable[[Any], Any]) -> LightFuture:
        asked = self._ask(question)
        if asked is None:
            return refused(CoterieError("this node is still starting and has no state yet; ask again later"))
        return then(asked, convert)

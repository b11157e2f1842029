"""Runs the replication of several nodes on a fake Raft log."""

from __future__ import annotations

import threading
from contextlib import contextmanager

from coterie.actors.buffer.contract import DEFAULT, RetentionPolicy, TopicLimits
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.delivery.additional import OldRecords
from coterie.actors.delivery.settings import DeliverySettings
from coterie.actors.errors import NotLeader
from coterie.actors.handler import HandlerActor
from coterie.actors.raft.messages import (
    Appended,
    Committed,
    EntriesApplied,
    Leadership,
    ProposalsFailed,
    Propose,
    ReadIndex,
    ReadPoint,
    TakeOver,
)
from coterie.actors.replication.messages import AcksArrived, ForwardedBatch, GetDeliveryView, GetReplicationView, SessionClosed, Topology
from coterie.actors.replication.publish_queue import Limits
from coterie.actors.runtime import LATER, Actor, LightFuture
from coterie.node.replication import PeerLinks, Replication, ReplicationSettings
from coterie.proto.raft_messages import COMMAND, LogEntry
from coterie.proto.roster import encode_command
from tests.support.cores.actors import actor_of


class FakeRaft(Actor):
    """Orders proposals into a log that several publishers share.

    hold: Nothing commits until `release()`.
    refuse: The number of proposals that fail as on a follower.
    """

    concern = "raft"

    def __init__(self):
        super().__init__("fake")
        self.lock = threading.RLock()
        self.publishers = []
        self.leader = None
        self.log = []
        self.held = []
        self.hold = False
        self.refuse = 0
        self.applied = []
        self.take_overs = []

    def on_receive(self, message):
        if isinstance(message, Propose):
            if message.context is None:
                message.context = self.reply_to
            with self.lock:
                self._propose(message)
            return LATER
        elif isinstance(message, EntriesApplied):
            self.applied.append(message.index)
        elif isinstance(message, ReadIndex):
            return ReadPoint(len(self.log) - len(self.held), False, Leadership(1))
        elif isinstance(message, TakeOver):
            self.take_overs.append(message.leader_id)
        return None

    def _propose(self, message):
        if self.refuse:
            self.refuse -= 1
            self._fail([message.context], NotLeader())
            return
        entry = LogEntry(len(self.log) + 1, 1, COMMAND, message.data)
        self.log.append(entry)
        if message.want_appended:
            self.leader.tell(Appended([(message.context, entry.index)]))
        self.held.append((entry, message.context))
        if not self.hold:
            self._commit()

    def _commit(self):
        held, self.held = self.held, []
        for publisher in self.publishers:
            mine = publisher is self.leader
            publisher.send(Committed([(entry, context if mine else None) for entry, context in held]))
        for entry, context in held:
            if isinstance(context, LightFuture):
                context.set(entry.index)

    def append(self, command):
        """Commit a roster command of another leader."""
        with self.lock:
            self._propose(Propose(encode_command(command)))

    def release(self):
        with self.lock:
            self.hold = False
            if self.held:
                self._commit()

    def lose(self, error):
        """Drop the entries that are held. Their proposers get `error`."""
        with self.lock:
            held, self.held = self.held, []
            self._fail([context for _, context in held], error)

    def _fail(self, contexts, error):
        for context in contexts:
            if isinstance(context, LightFuture):
                context.fail(error)
        self.leader.tell(ProposalsFailed([context for context in contexts if not isinstance(context, LightFuture)], error))


class Notes(HandlerActor):
    """Stores the records that it gets, in order.

    `behave(topic, data, record)` may raise or block.
    """

    def __init__(self, behave=None):
        self.seen = []
        self.behave = behave
        super().__init__()

    def handle_sync(self, topic, data, record):
        if self.behave is not None:
            self.behave(topic, data, record)
        self.seen.append((topic, record.seq, data))


class Links:
    """Connects the nodes for forwarded publishes and acknowledgements."""

    def __init__(self):
        self.nodes = {}
        self.open_links = []
        self.down = set()
        self.sessions = 0
        self.swallow = False  # lose forwarded publishes

    def port(self, me):
        outer = self

        class Port:
            def open(self, leader_id, on_reply, on_closed):
                if leader_id in outer.down or leader_id not in outer.nodes:
                    return None
                outer.sessions += 1
                link = Session(outer, f"{me}-{outer.sessions}", leader_id, on_reply, on_closed)
                outer.open_links.append(link)
                return link

        return Port()

    def send_acks(self, me):
        def send(leader_id, acks, announce, troubles):
            replication = self.nodes.get(leader_id)
            if replication is None or leader_id in self.down:
                return False
            replication.subscribers.acks_arrived(AcksArrived(me, acks, announce, troubles))
            return True

        return send


class Session:
    def __init__(self, links, session, leader_id, on_reply, on_closed):
        self.links, self.session, self.leader_id, self.on_reply, self.on_closed = links, session, leader_id, on_reply, on_closed
        self.sent = []
        self.closed = False
        self.mute = False

    def send(self, forward_id, batch, trace=""):
        if self.closed or self.leader_id in self.links.down:
            return False
        self.sent.append((forward_id, batch))
        if not self.links.swallow:
            self.links.nodes[self.leader_id].publisher.send(ForwardedBatch(self.session, forward_id, batch, self._reply, trace))
        return True

    def _reply(self, forward_id, payload, error):
        if not self.closed and not self.mute:
            self.on_reply(forward_id, payload, error)

    def close(self):
        if not self.closed:
            self.closed = True
            self.links.nodes[self.leader_id].publisher.send(SessionClosed(self.session))

    def cut(self):
        self.close()
        self.on_closed(None)


def settings(
    limits=None,
    gap=0.02,
    retain_records=DEFAULT.records,
    retain_bytes=DEFAULT.size,
    retain_topics=(),
    retain_total_bytes=0,
    every=10_000,
    every_bytes=64 << 20,
    **delivery,
):
    """The settings of a node, by the names that the tests use."""
    return ReplicationSettings(
        delivery=DeliverySettings(limits=limits or Limits(), snapshot_every=every, snapshot_bytes=every_bytes, **delivery),
        retention=RetentionPolicy(TopicLimits(retain_records, retain_bytes, DEFAULT.age), retain_topics, retain_total_bytes),
        write_pause=gap,
    )


class Node:
    def __init__(
        self, name, raft, links, buffer=None, retry=0.05, follow_link=None, fetch_state=None, lacks_room=lambda: False, metrics=None, **more
    ):
        self.name, self.raft, self.links = name, raft, links
        self.buffer = buffer or MemoryBuffer()
        self.events = []
        self.crashes = []
        self.replication = Replication(
            name,
            self.buffer,
            PeerLinks(
                leader=links.port(name),
                send_acks=links.send_acks(name),
                follow=follow_link,
                read_index=lambda leader, lease, timeout, channel: links.nodes[leader].read_from(lease, channel),
                fetch_state=None if fetch_state is None else lambda channel, at_least: fetch_state(at_least),
            ),
            self.events.append,
            settings(retry=retry, **more),
            lacks_room=lacks_room,
            metrics=metrics,
            on_crash=self.crashes.append,
        )
        links.nodes[name] = self.replication
        self.publisher = self.replication.start(raft)
        self.replication.set_old_records(OldRecords(0, {}))  # this node has nothing to catch up with
        self.handlers = []

    def topology(self, leader, live=None, term=1, **more):
        live = frozenset(live if live is not None else self.links.nodes)
        self.publisher.tell(Topology(term=term, leader_id=leader, leads=leader == self.name, in_quorum=True, live=live, **more))

    def handle(self, behave=None):
        """Register a handler. Returns the list of the records that it has got."""
        ref = Notes.start(behave)
        self.handlers.append(ref)
        self.replication.set_handler(ref)
        self.replication.delivery.ask(GetDeliveryView(()), timeout=30)  # it has told the buffer writer to keep the records from now on
        return actor_of(ref).seen

    def view(self):
        return self.publisher.ask(GetReplicationView(), timeout=5)

    def stop(self):
        self.replication.stop()
        for ref in self.handlers:
            ref.stop()


@contextmanager
def cluster(*names, leader=None, limits=None, buffers=None, **more):
    """The nodes `names` on one fake log. By default the first one leads."""
    raft_ref, links = FakeRaft.start(), Links()
    raft = actor_of(raft_ref)
    nodes = [Node(name, raft_ref, links, limits=limits, buffer=(buffers or {}).get(name), **more) for name in names]
    raft.publishers = [node.publisher for node in nodes]
    leader = names[0] if leader is None else leader
    raft.leader = links.nodes[leader].publisher if leader else None
    for node in nodes:
        node.topology(leader)
    try:
        yield (*nodes, raft)
        assert [crash.error for node in nodes for crash in node.crashes] == []
    finally:
        for node in nodes:
            node.stop()
        raft_ref.stop()

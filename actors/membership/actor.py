"""The membership actor: connects the gossip core to sockets, seeds and disk.

It sleeps until a packet arrives or a deadline is due. Blocking calls run in the threads of `Dialler` and `Workers`.
"""

from __future__ import annotations

import math
import random
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import attrs

from coterie.actors.errors import BindFailed, CoterieError
from coterie.actors.membership import effects
from coterie.actors.membership.core import MembershipCore
from coterie.actors.membership.dialler import Dialler, PushPullDone, Result, SeedDialled, SeedsFound, StreamPingDone, Workers
from coterie.actors.membership.member_store import MemberStore, StoredMembers
from coterie.actors.membership.messages import (
    GetMembership,
    LeaveGossip,
    Member,
    MembershipEvent,
    MembershipView,
    SetMeta,
    encode_meta,
)
from coterie.actors.membership.seed_source import Discovery
from coterie.actors.membership.seeds import SeedSearch
from coterie.actors.membership.settings import GossipSettings
from coterie.actors.runtime import LATER, Actor, Crash, LightFuture
from coterie.proto import warning_kinds
from coterie.proto.gossip_messages import LEFT, Ack, Message, NodeState, Ping, PushPull, StreamMessage
from coterie.proto.gossip_security import Security
from coterie.transport.addresses import format_address
from coterie.transport.errors import AddressError, BindError
from coterie.transport.gossip import GossipTransport

MAX_WAITING: Final = 1024  # The inbox holds this many packets. Further packets are dropped, as by a full socket buffer.
SAVE_PAUSE: Final = 0.2  # At least this many seconds pass between two writes of members.json.
COUNTERS_PAUSE: Final = 5.0  # At least this many seconds pass between two views in which only counters changed.
CONFLICT_SHOWN: Final = 60.0  # A conflict is shown for this many seconds after the last message that repeats it.
MEMBERS_SHOWN: Final = 5  # The warning about blocked UDP names at most this many members.

OnChange = Callable[[MembershipView, MembershipEvent | None], None]


@attrs.define(eq=False)
class _Packet:
    messages: tuple[Message, ...]
    source: tuple[str, int]


MembershipMessage = SetMeta | GetMembership | LeaveGossip | _Packet | PushPull | Result


class MembershipActor(Actor[MembershipMessage]):
    """Runs the gossip protocol.

    Accepts `SetMeta`, `GetMembership` (replies with a `MembershipView`) and `LeaveGossip` (replies with True).

    Args:
        bind: The `host:port` for UDP and TCP. Port 0 means any free port.
        advertise: The `host:port` that other nodes use, or "" if that is the bound address.
        on_change: Called by this actor with each new view and the event that caused it, or None if there was no event. Must not block.
        members_path: The file with the latest known members. None: do not store them.
        owner_only: See `GossipTransport`.
    """

    concern = "membership"

    def __init__(
        self,
        node: str,
        bind: str,
        advertise: str,
        meta: Mapping[str, str],
        discovery: Discovery,
        on_change: OnChange,
        *,
        members_path: Path | None = None,
        security: Security | None = None,
        owner_only: bool = False,
        settings: GossipSettings | None = None,
        rng: random.Random | None = None,
        on_crash: Callable[[Crash], None] | None = None,
    ) -> None:
        super().__init__(node, on_crash)
        self._bind, self._advertise, self._security = bind, advertise, security
        self._owner_only = owner_only
        self._meta = encode_meta(meta)
        self._discovery = discovery
        self._on_change = on_change
        settings = settings or GossipSettings()
        self._settings = attrs.evolve(settings, packet_bytes=settings.packet_bytes - (security.overhead if security else 0))
        self._rng = rng or random.Random()
        self._store = MemberStore(members_path, node) if members_path else None
        self._disk = Workers(f"{node}/membership-disk", 1, 1)
        self._counters: Counter[str] = Counter()
        self._arrived = self._taken = 0  # These fields count the packets that have arrived, and those that the actor has taken.
        self._conflicts: dict[str, effects.AddressConflict] = {}
        self._conflict_count, self._conflict_at = 0, 0.0
        self._udp_warning = ""
        self._left = False
        self._leaving: list[tuple[float, LightFuture]] = []  # Each item is the (deadline, reply) of one `LeaveGossip`.
        # This is our answer to a push/pull. We keep it ready because the transport's stream threads must not wait for this actor.
        self._states: tuple[NodeState, ...] = ()

    # -- start and stop ---------------------------------------------------------------------------------------------------------------

    def on_start(self) -> None:
        remembered = self._store.load() if self._store else StoredMembers()
        if remembered.problem:
            self._counters["members_file_unreadable"] += 1
            self.log.warning("%s", remembered.problem)
        try:
            self._transport = GossipTransport(
                self._bind,
                self._advertise,
                self._security,
                self._on_packet,
                self._on_stream,
                self._on_push_pull,
                name=self.node,
                stream_timeout=self._settings.stream_timeout,
                owner_only=self._owner_only,
            )
        except (BindError, AddressError) as error:
            raise BindFailed(str(error)) from error
        self._dialler = Dialler(self.node, self._transport, self.ref.send, self._settings.stream_timeout)
        self._search = SeedSearch(self.node, self._discovery, self._dialler, self._counters, self.log, self._rng)
        self._begin(remembered.incarnation + 1, [address for name, address in remembered.members if name != self.node])

    def _begin(self, incarnation: int, addresses: Sequence[str]) -> None:
        now = time.monotonic()
        me = self._transport.ip, self._transport.advertised_port
        self._core = MembershipCore(self.node, *me, self._meta, incarnation, self._settings, now, self._rng)
        self._search.begin(me, addresses, now)
        self._shown: tuple[object, ...] = ()
        self._saved = (-1, -1)  # `_savable` had this value when the file was last written.
        self._shown_counters: dict[str, int] = {}
        self._show_at = self._save_at = now
        self.flush()

    def on_restart(self) -> None:
        """Continue with a new core on the same sockets."""
        self._begin(self._core.incarnation + 1, [address for _, address in self._others()])

    def on_stop(self) -> None:
        for _, reply in self._leaving:
            reply.set(True)
        if not hasattr(self, "_dialler"):
            return
        if hasattr(self, "_core"):
            self._core.gossip_now(time.monotonic())  # The latest metadata may say that this node stops.
            for packet in self._core.take().packets:
                self._transport.send(packet.ip, packet.port, packet.messages, packet.crc)
        self._transport.close()
        self._dialler.close()
        self._disk.close()
        if self._store and self._saved != self._savable():
            self._save(self._store, self._core.incarnation, self._others())

    # -- callbacks of the transport, in its threads -----------------------------------------------------------------------------------

    def _on_packet(self, messages: tuple[Message, ...], errors: tuple[str, ...], source: tuple[str, int]) -> None:
        # One thread writes `_arrived` and the actor writes `_taken`, so the difference needs no lock.
        if self._arrived - self._taken >= MAX_WAITING:
            self._counters["inbox_full"] += 1
        elif messages and self.ref.send(_Packet(messages, source)):
            self._arrived += 1

    def _on_stream(self, message: StreamMessage, source: tuple[str, int]) -> StreamMessage | None:
        if isinstance(message, PushPull):
            return PushPull(message.join, self._states)
        if isinstance(message, Ping) and message.node in ("", self.node):
            return Ack(message.seq_no)
        self._counters["stream_refused"] += 1
        return None

    def _on_push_pull(self, message: PushPull, source: tuple[str, int]) -> None:
        self.ref.send(message)

    # -- messages ---------------------------------------------------------------------------------------------------------------------

    def on_receive(self, message: MembershipMessage) -> Any:
        now = time.monotonic()
        match message:
            case _Packet():
                self._taken += 1
                self._core.packet(message.messages, message.source, now)
            case PushPull():
                self._merge(message, None, now)
            case PushPullDone(address, answer):
                if answer is None:
                    self._counters["push_pull_failed"] += 1
                else:
                    self._merge(answer, address, now)
            case StreamPingDone():
                self._core.stream_pinged(message.seq_no, message.answered)
            case SeedDialled(_, address, answer):
                self._search.dialled(message, now)
                if answer is not None and address is not None:
                    self._merge(answer, address, now)
            case SeedsFound():
                self._search.discovered(message, now)
            case SetMeta():
                return self._set_meta(message)
            case GetMembership():
                return self._view()
            case LeaveGossip():
                return self._leave(message, now)
            case _:
                raise CoterieError(f"the membership actor does not accept {type(message).__name__}")
        return None

    def _merge(self, message: PushPull, partner: tuple[str, int] | None, now: float) -> None:
        try:
            self._core.merge(message.nodes, message.join, now, partner)
        except effects.MergeRefused as error:
            self.log.warning("%s", error)

    def _set_meta(self, message: SetMeta) -> bool:
        try:
            self._meta = encode_meta(message.meta)
        except CoterieError as error:
            if self.reply_to is not None:
                raise
            self._counters["meta_refused"] += 1
            self.log.error("%s", error)
            return False
        self._core.update_meta(self._meta)
        return True

    def _leave(self, message: LeaveGossip, now: float) -> Any:
        self._core.leave(now)
        self._left = True
        if self.reply_to is None:
            return None
        self._leaving.append((now + message.timeout, self.reply_to))
        return LATER

    # -- after each batch of messages -------------------------------------------------------------------------------------------------

    def on_wake(self, now: float) -> None:
        self._core.tick(now)

    def flush(self) -> None:
        now = time.monotonic()
        if not self._left:
            self._search.tick(self._core, now)
        self._report(self._perform(now), now)
        self._save_changes(now)
        self._finish_leaving(now)
        self.wake_at(min(self._core.deadline(), self._deadline()))

    def _perform(self, now: float) -> list[effects.Event]:
        """Carry out the core's effects and return its events.

        This loops because a failed send can cause further effects.
        """
        events: list[effects.Event] = []
        while (wanted := self._core.take()) != effects.Effects():
            events += wanted.events
            for packet in wanted.packets:
                if not self._transport.send(packet.ip, packet.port, packet.messages, packet.crc):
                    self._core.send_failed((packet.ip, packet.port), now)
            for ping in wanted.stream_pings:
                if not self._dialler.ping(ping):
                    self._counters["stream_ping_skipped"] += 1
            for partner in wanted.push_pulls:
                if not self._dialler.push_pull(partner, PushPull(False, self._core.push_pull_state())):
                    self._counters["push_pull_skipped"] += 1
        return events

    def _report(self, events: list[effects.Event], now: float) -> None:
        changes: list[MembershipEvent | None] = []
        for event in events:
            match event:
                case effects.MemberJoined(member):
                    self._search.schedule.member_joined()
                    changes.append(MembershipEvent("join", Member.of(member)))
                case effects.MemberUpdated(member):
                    changes.append(MembershipEvent("update", Member.of(member)))
                case effects.MemberLeft(member):
                    changes.append(MembershipEvent("leave", Member.of(member)))
                case effects.PeerFailed(member):
                    changes.append(MembershipEvent("failed", Member.of(member)))
                case effects.MemberSuspected(member):
                    self._search.schedule.suspected((member.ip, member.port))
                case effects.AddressConflict():
                    self._conflicts[event.name] = event
                    self.log.warning("%s", _describe(event))
                case effects.SelfRefuted():
                    self.log.info(
                        "another node sent a false %r message about this node; refuted it with incarnation %d",
                        event.reason,
                        event.incarnation,
                    )
        self._check_udp()
        search = self._search
        seeds = search.schedule.states(), search.schedule.answered_by(), search.problems, search.found_seeds, search.settled
        shown = self._core.revision, self._core.incarnation, seeds, self._udp_warning
        if shown != self._shown:
            self._shown = shown
            self._states = self._core.push_pull_state()
        elif self._show_at > now or self._all_counters() == self._shown_counters:
            return
        view = self._view()
        self._shown_counters, self._show_at = view.counters, now + COUNTERS_PAUSE
        for change in changes or [None]:
            self._on_change(view, change)

    def _check_udp(self) -> None:
        """Update the warning about blocked UDP, and log when it begins and ends."""
        blocked = self._core.without_udp()
        warning = _describe_blocked_udp(self.node, blocked) if blocked else ""
        if warning and not self._udp_warning:
            self.log.warning("%s", warning)
        elif self._udp_warning and not warning:
            self.log.info("no member answers only over TCP now")
        self._udp_warning = warning

    def _finish_leaving(self, now: float) -> None:
        if self._leaving:
            left = self._core.has_left()
            for deadline, reply in [waiting for waiting in self._leaving if left or waiting[0] <= now]:
                self._leaving.remove((deadline, reply))
                reply.set(True)

    def _deadline(self) -> float:
        """Return the next deadline of this actor that the core does not know."""
        due = [deadline for deadline, _ in self._leaving]
        if not self._left:
            due.append(self._search.deadline())
        if self._store and self._saved != self._savable():
            due.append(self._save_at)
        return min(due, default=math.inf)

    # -- the view ---------------------------------------------------------------------------------------------------------------------

    def _all_counters(self) -> dict[str, int]:
        return {**self._transport.counters(), **self._counters, **self._core.counters, "health": self._core.health}

    def _view(self) -> MembershipView:
        members = self._core.members()
        return MembershipView(
            tuple(map(Member.of, members)),
            self._all_counters(),
            self._search.schedule.states(),
            (
                *map(warning_kinds.ID_CONFLICT, self._conflict_warnings(members)),
                *filter(None, [warning_kinds.UDP_BLOCKED(self._udp_warning)]),
            ),
            self._search.warnings(members),
            self._search.found_seeds,
            tuple(map(Member.of, self._search.unheard(members))),
            self._search.schedule.answered_by(),
            self._search.problems,
            self._search.settled,
        )

    def _conflict_warnings(self, members: list[effects.PeerView]) -> tuple[str, ...]:
        """Describe id conflicts, until a minute after the last conflicting message."""
        now, count = time.monotonic(), self._core.counters.get("address_conflict", 0)
        if count != self._conflict_count:
            self._conflict_count, self._conflict_at = count, now
        elif now - self._conflict_at > CONFLICT_SHOWN:
            self._conflicts.clear()
        for member in members:
            conflict = self._conflicts.get(member.name)
            if conflict is not None and conflict.claimed == (member.ip, member.port):  # The member has moved to the claimed address.
                del self._conflicts[member.name]
        return tuple(map(_describe, self._conflicts.values()))

    # -- members.json -----------------------------------------------------------------------------------------------------------------

    def _savable(self) -> tuple[int, int]:
        """Return a value that changes whenever the contents of the file must change."""
        return self._core.revision, self._core.incarnation

    def _others(self) -> list[tuple[str, str]]:
        return [(m.name, format_address(m.ip, m.port)) for m in self._core.members() if m.name != self.node and m.state != LEFT]

    def _save_changes(self, now: float) -> None:
        store = self._store
        if store and self._save_at <= now and self._saved != (savable := self._savable()):
            self._save_at = now + SAVE_PAUSE
            incarnation, members = self._core.incarnation, self._others()
            if self._disk.submit(lambda: self._save(store, incarnation, members)):
                self._saved = savable

    def _save(self, store: MemberStore, incarnation: int, members: list[tuple[str, str]]) -> None:
        try:
            store.save(incarnation, members)
        except OSError as error:
            self._counters["members_file_unwritten"] += 1
            self.log.warning("could not store the known members: %s: %s", type(error).__name__, error)


def _describe(conflict: effects.AddressConflict) -> str:
    return (
        f"two nodes use the id {conflict.name}, at {format_address(*conflict.held)} and at {format_address(*conflict.claimed)}; "
        "give each node its own id, unless the node has just moved"
    )


def _describe_blocked_udp(node: str, members: Sequence[tuple[str, tuple[str, int]]]) -> str:
    names = ", ".join(f"{name} ({format_address(*address)})" for name, address in members[:MEMBERS_SHOWN])
    more = f" and {len(members) - MEMBERS_SHOWN} more" if len(members) > MEMBERS_SHOWN else ""
    return (
        f"UDP is blocked between {node} and {names}{more}: gossip gets answers only over TCP, so changes of members spread slowly; "
        "open the gossip port of each node for UDP too, in both directions"
    )

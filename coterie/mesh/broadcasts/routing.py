"""Routes the broadcasts of one node. It uses no clock, thread or socket.

A node with messages opens a stream to each member, which answers with the names that its processes want. Until then the messages wait.
So a new listener has to wait only for the nodes whose streams are open, and a cluster without broadcasts has no streams.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final, NamedTuple, Protocol

import attrs

from coterie.actors.errors import Overloaded
from coterie.actors.messages import BroadcastStatus
from coterie.mesh.broadcasts.messages import EVERY_NAME, MAX_NAMES, NAMES_AT_ONCE, LiveMessage, LiveMissed, Receiver
from coterie.proto import live_frames as frames
from coterie.proto.live_frames import Frame, encode

OVERHEAD: Final = 256  # bytes that a waiting message costs besides its data
WINDOW: Final = 8 << 20  # cost that a member has not confirmed; further messages wait
CONFIRM_EVERY: Final = WINDOW // 8
MAX_WAITING: Final = 16 << 20  # cost that may wait for one member, and again for `send_to_one`
MAX_WAIT: Final = 5.0  # seconds for which a message waits for a member
MAX_LOST_NAMES: Final = 4096  # for one member; beyond them, all its listeners learn of a loss
PATIENCE: Final = 2.0  # seconds for a member to answer. After that, no caller waits for it until it has answered
UNNOTICED: Final = 10.0  # seconds for which a new member may have had listeners before gossip has reported it
MAX_GONE: Final = 1024  # members whose time of leaving is remembered
TICK: Final = 0.1  # seconds between checks while anything waits
REPORT_EVERY: Final = 1.0  # seconds between two reports to the leader, while the counters change

PROCESS, NODE, LISTENER, UNCLAIMED = REASONS = ("process", "node", "listener", "unclaimed")  # what a dropped message has waited for


class Stream(Protocol):
    def send(self, message: bytes) -> bool: ...

    def close(self) -> None: ...


class _Waiting(NamedTuple):
    name: str  # EVERY_NAME: the member gets it whatever it wants
    data: bytes
    until: float


@attrs.define(eq=False)
class Outlet:
    """The way to another member."""

    member: str
    live: bool = False  # whether gossip has its address
    stream: Stream | None = None
    attempt: int = 0  # tells the events of `stream` from those of earlier ones
    ready: bool = False  # whether `names` is current
    names: set[str] = attrs.Factory(set)  # what it wants. Without `ready`, what it wanted last
    coming: set[str] = attrs.Factory(set)  # the next `names`, until they are complete
    waiting: deque[_Waiting] = attrs.Factory(deque)
    cost: int = 0  # of `waiting`
    unconfirmed: int = 0
    lost: Counter[str] = attrs.Factory(Counter)  # what it doesn't know yet
    opened_at: float = -math.inf  # of the latest attempt
    awaited_until: float | None = None  # how long senders wait for `ready`. None: no attempt since it was ready


@attrs.define(eq=False)
class Source:
    """A stream that another member has opened."""

    member: str
    send: Callable[[bytes], bool]
    known: int = 0  # the version of this node's names that it has confirmed
    late: bool = False  # no listener waits for it
    skipped: int = 0  # the latest version whose listeners have not waited for it
    taken: int = 0  # cost that this node has not confirmed yet
    status: BroadcastStatus | None = None


class Router:
    """Passes messages to this node's processes, and to the members that want them.

    Args:
        open_stream: Opens a stream for `outlet.attempt`, or returns None.

    Attributes:
        sent, delivered: The messages from this node's processes, and the copies for them.
        dropped: Copies, by one of `REASONS`.
        listeners: The number of pairs of a process and a name.
        leader: The member that collects the counters.
    """

    def __init__(self, open_stream: Callable[[Outlet], Stream | None]) -> None:
        self._open_stream = open_stream
        self.sent = self.delivered = self.listeners = 0
        self.dropped = dict.fromkeys(REASONS, 0)
        self._receivers: dict[str, dict[Receiver, None]] = {}  # by name; none is empty
        self._names: dict[Receiver, set[str]] = {}  # the reverse
        self._owed: dict[Receiver, Counter[str]] = {}  # losses that a process had no room to hear of
        self._outlets: dict[str, Outlet] = {}
        self._sources: dict[str, Source] = {}
        self._version = 0  # increases with each new name
        self._new_listeners: deque[tuple[int, float, Callable[[], object]]] = deque()  # (version, deadline, answer)
        self._senders: list[tuple[str, Callable[[bool], object]]] = []  # (name, answer), while streams open
        self._kept: dict[str, deque[_Waiting]] = {}  # of `send_to_one`; none is empty
        self._kept_cost = 0
        self._declined: set[str] = set()  # names that other members should hold back, because no process here has room
        self._turns = itertools.count()
        self._sent_at = -math.inf  # of the latest broadcast
        self._gone: dict[str, float] = {}  # {member: when its outlet was removed}
        self.leader = ""
        self._reported: tuple[Outlet, int, tuple[int, ...]] | None = None  # with the attempt that has carried the counters
        self._report_at = -math.inf

    @property
    def receivers(self) -> list[Receiver]:
        return list(self._names)

    @property
    def waits(self) -> bool:
        """Whether `tick` has anything to do."""
        own = self._owed or self._new_listeners or self._senders or self._kept or self._declined
        return bool(own or self._due_report() or any(o.waiting or (o.lost and o.live) for o in self._outlets.values()))

    def status(self, me: str) -> tuple[BroadcastStatus, ...]:
        """Return the counters of the nodes that have used broadcasts."""
        rows = [source.status for source in self._sources.values() if source.status and self.leader == me and not source.late]
        if any(counts := self._counts()):
            rows.append(BroadcastStatus(me, *counts))
        return tuple(sorted(rows, key=lambda row: row.node))

    def _counts(self) -> tuple[int, ...]:
        return self.listeners, self.sent, self.delivered, sum(self.dropped.values())

    def _due_report(self) -> tuple[Outlet, int, tuple[int, ...]] | None:
        outlet = self._outlets.get(self.leader)
        if outlet is None or not outlet.live or not (any(counts := self._counts()) or self._reported):
            return None
        return None if (report := (outlet, outlet.attempt, counts)) == self._reported else report

    # -- this node's processes ------------------------------------------------------------------------------------------------

    def listen(self, receiver: Receiver, names: Collection[str], answer: Callable[[], object], now: float) -> None:
        """Call `answer` once all later messages reach `receiver`. Raises Overloaded."""
        added = set(names) - self._names.get(receiver, set())
        if len(self._names.get(receiver, ())) + len(added) > MAX_NAMES:
            raise Overloaded(f"this process listens to {MAX_NAMES:,} names, which is the limit; close some listeners")
        new = sorted(name for name in added if name not in self._receivers)
        for name in added:
            self._names.setdefault(receiver, set()).add(name)
            self._receivers.setdefault(name, {})[receiver] = None
        self.listeners += len(added)
        if new:
            self._version += 1
            self._tell(self._sources.values(), frames.WANT, new)
        self._new_listeners.append((self._version, now + PATIENCE, answer))  # also for an old name, which may still be on its way
        self._answer_listeners()
        self._hand_out(new, now)

    def stop(self, receiver: Receiver, name: str | None) -> None:
        """Undo `listen` for one name, or for all."""
        own, unwanted = self._names.get(receiver, set()), []
        for each in sorted(own) if name is None else own & {name}:
            own.remove(each)
            self.listeners -= 1
            self._owed.get(receiver, Counter()).pop(each, None)
            del self._receivers[each][receiver]
            if not self._receivers[each]:
                del self._receivers[each]
                unwanted.append(each)
        if not own:
            self._names.pop(receiver, None)
            self._owed.pop(receiver, None)
        self._tell(self._sources.values(), frames.UNWANT, unwanted)

    def broadcast(self, message: LiveMessage, answer: Callable[[bool], object], now: float) -> None:
        """Send a message, and call `answer` with whether anybody may listen.

        The answer waits for new streams. Otherwise a short program would end, with its node, before its message has left.
        """
        self.sent, self._sent_at = self.sent + 1, now
        name, frame = message.name, b""
        for outlet in self._outlets.values():
            if name in outlet.names or not outlet.ready:
                frame = frame or encode(frames.MESSAGE, name, message.data, message.sender, message.number)
                self._send(outlet, name, frame, now)
        for receiver in self._receivers.get(name, ()):
            self._deliver(receiver, message)
        self._senders.append((name, answer))
        self._answer_senders(now)

    def send_to_one(self, name: str, data: bytes, capacity: int, ttl: float, now: float) -> None:
        """Send a message to one listener, now or within `ttl`. Raises Overloaded."""
        self._expire_kept(name, now)
        if len(self._kept.get(name, ())) >= capacity or self._kept_cost + len(data) + OVERHEAD > MAX_WAITING:
            raise Overloaded(f"too many messages wait for a listener of {name!r}; start one", reason="queue_full")
        self._keep(name, data, now + ttl)
        self.sent += 1
        self._hand_out([name], now)
        for outlet in self._outlets.values():
            self._connect(outlet, now)

    def discard(self, prefix: str, now: float) -> None:
        """Let all members drop the messages that wait for one listener."""
        self._discard(prefix)
        for outlet in self._outlets.values():
            self._send(outlet, EVERY_NAME, encode(frames.DISCARD, prefix), now)

    def _deliver(self, receiver: Receiver, message: LiveMessage) -> None:
        if not self._try_deliver(receiver, message):
            self.dropped[PROCESS] += 1
            self._owed.setdefault(receiver, Counter())[message.name] += 1

    def _try_deliver(self, receiver: Receiver, message: LiveMessage) -> bool:
        """Pass a message to a process. Returns False if that has no room."""
        taken = (receiver not in self._owed or self._settle(receiver)) and receiver.deliver(message)
        self.delivered += taken
        return taken

    def _missed(self, name: str, count: int) -> None:
        for receiver in self._names if name == EVERY_NAME else self._receivers.get(name, ()):
            self._owed.setdefault(receiver, Counter())[name] += count
            self._settle(receiver)

    def _settle(self, receiver: Receiver) -> bool:
        """Tell a process of its losses. Returns False if it still has no room."""
        if told := receiver.deliver(LiveMissed(self._owed[receiver])):
            del self._owed[receiver]
        return told

    def _answer_listeners(self) -> None:
        known = min((source.known for source in self._sources.values() if not source.late), default=self._version)
        while self._new_listeners and self._new_listeners[0][0] <= known:
            version, _, answer = self._new_listeners.popleft()
            for source in self._sources.values():
                source.skipped = version if source.known < version else source.skipped
            answer()

    def _answer_senders(self, now: float) -> None:
        outlets = self._outlets.values()
        if not self._senders or any(o.awaited_until is not None and now < o.awaited_until for o in outlets):
            return
        senders, self._senders = self._senders, []
        for name, answer in senders:
            answer(name in self._receivers or any(name in o.names or (o.live and not o.ready) for o in outlets))

    # -- messages for one listener --------------------------------------------------------------------------------------------

    # Such a message has no other copy. So only `send_to_one` refuses it, and afterwards it waits here until a taker has room.

    def _keep(self, name: str, data: bytes, until: float) -> None:
        self._kept.setdefault(name, deque()).append(_Waiting(name, data, until))
        self._kept_cost += len(data) + OVERHEAD

    def _take(self, name: str) -> _Waiting:
        kept = self._kept[name].popleft()
        self._kept_cost -= len(kept.data) + OVERHEAD
        if not self._kept[name]:
            del self._kept[name]
        return kept

    def _hand_out(self, names: Iterable[str], now: float) -> None:
        """Pass kept messages on, to the processes and members in turn."""
        for name in names:
            self._expire_kept(name, now)
            takers = [*self._receivers.get(name, ()), *(o for o in self._outlets.values() if name in o.names)]
            while name in self._kept and self._give_to_one(takers, self._kept[name][0], now):
                self._take(name)

    def _give_to_one(self, takers: Sequence[Receiver | Outlet], kept: _Waiting, now: float) -> bool:
        """Pass a message to the next taker with room. Returns False if none has any."""
        first = next(self._turns) if takers else 0
        for turn in range(first, first + len(takers)):
            taker = takers[turn % len(takers)]
            if not isinstance(taker, Outlet):
                if self._try_deliver(taker, LiveMessage(kept.name, kept.data)):
                    return True
            elif taker.ready and taker.unconfirmed < WINDOW:
                frame = encode(frames.TO_ONE, kept.name, kept.data, float(kept.until - now))
                taker.unconfirmed += len(frame) + OVERHEAD
                self._write(taker, frame, now)
                if taker.ready:  # otherwise the stream had ended
                    return True
        return False

    def _receive_for_one(self, source: Source, kept: _Waiting, now: float) -> None:
        name = kept.name
        if name not in self._kept and self._give_to_one([*self._receivers.get(name, ())], kept, now):
            return
        self._keep(*kept)  # the sender's window limits how many more can come
        if name in self._receivers:
            self._declined.add(name)
            self._tell([source], frames.UNWANT, [name])
        self._hand_out([name], now)

    def _ask_again(self) -> None:
        """Ask for the declined names whose messages have all found a taker."""
        names = sorted(self._declined - self._kept.keys())
        self._declined.difference_update(names)
        self._tell(self._sources.values(), frames.WANT, [name for name in names if name in self._receivers])

    def _expire_kept(self, name: str, now: float) -> None:
        while name in self._kept and self._kept[name][0].until <= now:
            self._take(name)
            self.dropped[UNCLAIMED] += 1

    def _discard(self, prefix: str) -> None:
        for name in [name for name in self._kept if name.startswith(prefix)]:
            self._kept_cost -= sum(len(kept.data) + OVERHEAD for kept in self._kept.pop(name))

    # -- to other members -----------------------------------------------------------------------------------------------------

    def set_members(self, live: Collection[str], expected: Collection[str], now: float) -> None:
        """Set the other members. The `expected` ones may have no address yet."""
        for member, outlet in tuple(self._outlets.items()):
            if outlet.live and member not in live:
                self._disconnect(outlet, now)
                self._drop_waiting(outlet, math.inf)
                outlet.live, outlet.names = False, set()
                if (source := self._sources.get(member)) is not None:  # behind a partition, its stream may never end
                    source.late = True
                    self._missed(EVERY_NAME, 1)
            if member not in live and member not in expected:
                del self._outlets[member]
                self._gone[member] = -math.inf if outlet.lost else now
                if len(self._gone) > MAX_GONE:
                    del self._gone[next(iter(self._gone))]
        for member in sorted({*live, *expected}):
            if member not in self._outlets:
                self._outlets[member] = Outlet(member)
                if self._sent_at > self._gone.pop(member, now) - UNNOTICED:
                    self._outlets[member].lost[EVERY_NAME] = 1
            outlet = self._outlets[member]
            if member in live and not outlet.live and member in self._sources:
                self._sources[member].late = False
            outlet.live = member in live
        self.tick(now)

    def from_outlet(self, outlet: Outlet, attempt: int, frame: Frame | None, now: float) -> None:
        """Handle a frame of a stream that this node has opened. None: it has ended."""
        if attempt != outlet.attempt:
            return
        if frame is None:
            self._disconnect(outlet, now)
        elif frame[0] == frames.WANT and not outlet.ready:
            outlet.coming.update(frame[2])
        elif frame[0] == frames.WANT:
            outlet.names.update(frame[2])
            self._write(outlet, encode(frames.KNOWN, frame[1]), now)
            self._hand_out(frame[2], now)
        elif frame[0] == frames.UNWANT:
            outlet.names.difference_update(frame[2])
        elif frame[0] == frames.READY:
            outlet.ready, outlet.names, outlet.coming, outlet.awaited_until = True, outlet.coming, set(), None
            self._pump(outlet, now)
            self._hand_out(tuple(self._kept), now)
        elif frame[0] == frames.TAKEN:
            outlet.unconfirmed -= frame[1]
            self._pump(outlet, now)
            self._hand_out(tuple(self._kept), now)
        self._answer_senders(now)

    def _send(self, outlet: Outlet, name: str, frame: bytes, now: float) -> None:
        outlet.waiting.append(_Waiting(name, frame, now + MAX_WAIT))
        outlet.cost += len(frame) + OVERHEAD
        self._pump(outlet, now)

    def _pump(self, outlet: Outlet, now: float) -> None:
        """Send what waits for a member, as far as its window allows."""
        self._drop_waiting(outlet, now)
        self._connect(outlet, now)
        while outlet.ready and outlet.unconfirmed < WINDOW and (outlet.lost or outlet.waiting):
            if outlet.lost:
                name, count = outlet.lost.popitem()
                frame = encode(frames.MISSED, name, count)
            else:
                name, frame, _ = outlet.waiting.popleft()
                outlet.cost -= len(frame) + OVERHEAD
            if name in outlet.names or name == EVERY_NAME:
                outlet.unconfirmed += len(frame) + OVERHEAD
                self._write(outlet, frame, now)

    def _drop_waiting(self, outlet: Outlet, now: float) -> None:
        """Drop the oldest messages, while they are too old or too many."""
        waiting, lost = outlet.waiting, outlet.lost
        while waiting and (waiting[0].until <= now or outlet.cost > MAX_WAITING):
            name, frame, _ = waiting.popleft()
            outlet.cost -= len(frame) + OVERHEAD
            if name in outlet.names:
                self.dropped[NODE] += 1
                lost[name if name in lost or len(lost) < MAX_LOST_NAMES else EVERY_NAME] += 1
            elif not outlet.ready and name != EVERY_NAME:  # probably nobody wanted it
                lost.setdefault(name if len(lost) < MAX_LOST_NAMES else EVERY_NAME, 1)

    def _connect(self, outlet: Outlet, now: float) -> None:
        pause = 2 * TICK if outlet.waiting or self._kept else PATIENCE if outlet.lost else math.inf
        if outlet.stream is None and outlet.live and pause < math.inf and now >= outlet.opened_at + pause:
            outlet.stream, outlet.opened_at = self._open_stream(outlet), now
            if outlet.awaited_until is None:
                outlet.awaited_until = now + PATIENCE
            self._write(outlet, encode(frames.HELLO), now)

    def _write(self, outlet: Outlet, frame: bytes, now: float) -> None:
        if outlet.stream is None or not outlet.stream.send(frame):
            self._disconnect(outlet, now)

    def _disconnect(self, outlet: Outlet, now: float) -> None:
        if outlet.stream is not None:
            outlet.stream.close()
        if outlet.awaited_until is not None:  # the attempt has failed
            outlet.awaited_until = now
        outlet.stream, outlet.ready, outlet.coming, outlet.unconfirmed = None, False, set(), 0
        outlet.attempt += 1

    def close(self, now: float) -> None:
        """Leave the kept messages to other members, and tell them if that was everything."""
        for name in tuple(self._kept):
            self._expire_kept(name, now)
            # One member at a time, which keeps their order.
            for outlet in sorted(self._outlets.values(), key=lambda each: name not in each.names):
                while name in self._kept and self._give_to_one([outlet], self._kept[name][0], now):
                    self._take(name)
        for outlet in self._outlets.values():
            if outlet.ready and not outlet.waiting and not outlet.lost:
                self._write(outlet, encode(frames.BYE), now)
            outlet.awaited_until = None
        self._answer_senders(now)
        self._sources.clear()
        self._answer_listeners()

    # -- from other members ---------------------------------------------------------------------------------------------------

    def from_source(self, source: Source, frame: Frame | None, size: int, now: float) -> None:
        """Handle a frame of `size` bytes from another member. None: its stream has ended."""
        current = self._sources.get(source.member)
        if frame is not None and frame[0] == frames.HELLO:
            self._sources[source.member], source.known = source, self._version  # it sends nothing before it has these names
            self._tell([source], frames.WANT, list(self._receivers))
            source.send(encode(frames.READY))
            if current is not None:
                self._missed(EVERY_NAME, 1)
        elif source is not current:  # its messages could follow later ones
            return
        elif frame is None or frame[0] == frames.BYE:
            del self._sources[source.member]
            if frame is None:
                self._missed(EVERY_NAME, 1)
        elif frame[0] == frames.KNOWN:
            if source.known < source.skipped <= frame[1]:  # it may have sent messages before it knew the names
                self._missed(EVERY_NAME, 1)
            source.known, source.late = max(source.known, frame[1]), False
        else:
            self._receive(source, frame, size, now)
            return
        self._answer_listeners()

    def _receive(self, source: Source, frame: Frame, size: int, now: float) -> None:
        if frame[0] == frames.MESSAGE:
            message = LiveMessage(*frame[1:5])
            for receiver in self._receivers.get(message.name, ()):
                self._deliver(receiver, message)
        elif frame[0] == frames.TO_ONE:
            self._receive_for_one(source, _Waiting(frame[1], frame[2], now + frame[3]), now)
        elif frame[0] == frames.DISCARD:
            self._discard(frame[1])
        elif frame[0] == frames.MISSED:
            self._missed(frame[1], frame[2])
        elif frame[0] == frames.COUNTS:
            source.status = BroadcastStatus(source.member, *frame[1:5])
        source.taken += size + OVERHEAD
        if source.taken >= CONFIRM_EVERY:
            source.send(encode(frames.TAKEN, source.taken))
            source.taken = 0

    def _tell(self, sources: Collection[Source], kind: int, names: list[str]) -> None:
        for start in range(0, len(names) if sources else 0, NAMES_AT_ONCE):
            frame = encode(kind, self._version, names[start : start + NAMES_AT_ONCE])
            for source in sources:
                source.send(frame)

    # -- time -----------------------------------------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Retry and expire. Call it every `TICK` while `waits`."""
        for receiver in tuple(self._owed):
            self._settle(receiver)
        self._hand_out(tuple(self._kept), now)
        self._ask_again()
        for outlet in self._outlets.values():
            self._pump(outlet, now)
        if now >= self._report_at and (report := self._due_report()):
            self._reported, self._report_at = report, now + REPORT_EVERY
            self._send(report[0], EVERY_NAME, encode(frames.COUNTS, *report[2]), now)
        if overdue := [version for version, until, _ in self._new_listeners if until <= now]:
            for source in self._sources.values():
                source.late |= source.known < overdue[-1]
        self._answer_listeners()
        self._answer_senders(now)

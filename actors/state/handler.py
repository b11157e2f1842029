"""The actor that holds a node's copy of the shared state.

    StateCommand ──► Commands ──► the log ──► every node: Commands ──► StateHandler ──► SharedState
                                                                            └──► watches on this node

It handles its own command channel (`delivery.commands`), separate from the application's handler.
On the leader, it also decides when leases and keys expire, and proposes the commands for that.
While nobody uses the shared state, it has no timers and writes nothing.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable
from itertools import chain
from typing import Any, ClassVar, Final

import pykka

from coterie.actors.errors import HandlerFailed, NotLeader, describe
from coterie.actors.handler import ApplyCommands, BeginCommands, HandleReads, RestoreCommands, SnapshotCommands, StateFile
from coterie.actors.raft.messages import ReadPoint
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LATER, Actor, Crash, LightFuture, gather
from coterie.actors.state import queries
from coterie.actors.state.commands import Command, EndProcess, ExpireLeases, encode
from coterie.actors.state.leases import RENEWALS, RETRY, KeyTimers, LeaderLeases, NodeLease
from coterie.actors.state.messages import (
    GetJobs,
    ProcessEnded,
    ProcessStarted,
    ReleaseEnded,
    RenewLease,
    StateCommand,
    StopWatch,
    WatchMap,
    WatchOwned,
)
from coterie.actors.state.state import KeyChanged, SharedState
from coterie.actors.state.watches import MapWatch, OwnedWatch, Watch
from coterie.actors.tracing import Traced
from coterie.proto.command import UnknownCommand
from coterie.proto.command_state import chunk_blocks
from coterie.proto.packing import pack

PROPOSAL_TIMEOUT: Final = 5.0  # seconds; the node proposes a command again if it has had no effect
RENEWAL_TIMEOUT: Final = 2.0  # seconds to wait for the leader's answer
RENEWAL_PAUSE: Final = 0.2  # seconds before the next attempt after the leader has refused a renewal
RECONNECT_PATIENCE: Final = 5.0  # seconds after the start of the node, in which the processes of its predecessor may connect again

StateMessage = (
    ApplyCommands
    | BeginCommands
    | SnapshotCommands
    | RestoreCommands
    | HandleReads
    | Topology
    | WatchMap
    | WatchOwned
    | StopWatch
    | ProcessStarted
    | ProcessEnded
    | ReleaseEnded
    | GetJobs
    | RenewLease
    | Traced
)


class StateHandler(Actor[StateMessage]):
    """Applies the commands of the shared state.

    Args:
        propose: Sends a command to the log. Returns the future of its result.
        confirm: Asks the Raft actor to confirm that this node leads. Returns a future of ReadPoint.
        renew(leader, timeout): Asks the leader on another node to renew this node's lease. See `RenewLease`.
    """

    concern: ClassVar[str] = "state"

    def __init__(
        self,
        node: str,
        propose: Callable[[StateCommand], LightFuture],
        confirm: Callable[[], LightFuture],
        renew: Callable[[str, float], LightFuture],
        on_crash: Callable[[Crash], None] | None = None,
    ) -> None:
        super().__init__(node, on_crash)
        self._send, self._confirm, self._renew_there = propose, confirm, renew
        self._state = SharedState()
        self._topology = Topology()
        self._alone_since: float | None = time.monotonic()  # since when this node knows no leader
        self._watches: list[Watch] = []
        self._skipped = 0  # the state's `skipped` at the last flush
        self._leases: LeaderLeases | None = None  # of the last term in which this node led
        self._keys: KeyTimers | None = None  # None: this node doesn't lead
        # The lease of this node.
        self._lease = NodeLease()
        self._renewal: LightFuture | None = None  # the open request to the leader
        self._renewed_at = 0.0  # when this node last began to own something, or sent a renewal
        self._retry_at = 0.0
        # The processes of this node.
        self._processes: set[str] = set()
        self._patient_until = time.monotonic() + RECONNECT_PATIENCE
        self._seen = 0  # the last command that acquired something for this node, when `_release_ended` last checked
        self._ended: dict[str, float] = {}  # {process that has ended and still owns something: when to release that (again)}

    # -- inbox ----------------------------------------------------------------------------------------------------------------

    def on_receive(self, message: Any) -> Any:
        kind = message.__class__
        if kind is ApplyCommands:
            return self._apply(message)
        if kind is HandleReads:
            return [self._read(op, data) for op, data, _ in message.reads]
        if kind is Traced:
            return self.on_receive(message.message)
        if (handle := _HANDLERS.get(kind)) is not None:
            return handle(self, message)
        self.log.warning("unexpected message: a %s", kind.__name__)
        return None

    def on_restart(self) -> None:
        """Keep the state, and restart the watches.

        The state is still consistent, because commands are validated before they change it.
        """
        for watch in self._watches:
            watch.begin()

    def flush(self) -> None:
        now = time.monotonic()
        changes, self._state.changes = self._state.changes, []
        if self._keys is not None:
            for change in changes:
                if change.__class__ is KeyChanged:
                    self._keys.changed(change, now)
        if self._state.skipped != self._skipped:  # the cluster was restored, so what the processes know may be wrong
            self._skipped = self._state.skipped
            for watch in self._watches:
                watch.begin()
        for watch in self._watches:
            watch.take(changes)
            self._serve(watch, now)
        self._lease.applied(self._state.revision)
        times = [
            *self._lead(now),
            *self._renew(now),
            *self._release_ended(now),
            *(watch.retry_at for watch in self._watches if watch.retry_at > now),
        ]
        self.wake_at(min((when for when in times if when < math.inf), default=None))

    # -- the command channel --------------------------------------------------------------------------------------------------

    def _apply(self, message: ApplyCommands) -> list[tuple[bool, bytes]]:
        outcomes: list[tuple[bool, bytes]] = []
        apply = self._state.apply
        for index, op, data in message.commands:
            try:
                outcomes.append((True, apply(index, op, data)))
            except UnknownCommand as error:
                if outcomes:  # the next message begins with this command
                    break
                raise HandlerFailed(f"command {index} needs a later version of coterie ({error}); upgrade this node") from None
            except Exception as error:
                # A bug in our code, which hits every node. Stopping here would block all maps, locks and jobs until a fix is released.
                self.log.exception("command %d (%s) failed on every node; please report this", index, op)
                self._state.applied(index)
                outcomes.append((False, f"{op} failed: {describe(error)}".encode(errors="replace")))
        return outcomes

    def _snapshot(self, message: SnapshotCommands) -> StateFile:
        file = StateFile(message.directory)
        try:
            for block in chain(message.first, chunk_blocks(self._state.snapshot())):
                file.append(block)
        except BaseException:
            file.close()
            raise
        return file

    def _restore(self, message: RestoreCommands) -> bool:
        try:
            self._state.restore(message.chunks)
        except UnknownCommand as error:
            raise HandlerFailed(f"{error}; upgrade this node") from None
        for watch in self._watches:
            watch.begin()
        if self._keys is not None:
            self._keys = KeyTimers(self._state, time.monotonic())
        return True

    def _read(self, op: str, data: bytes) -> bytes | Exception:
        try:
            if op == "age":
                return pack(0.0 if self._alone_since is None else time.monotonic() - self._alone_since)
            return queries.answer(self._state, self._lease, op, data)
        except Exception as error:  # noqa: BLE001 - the caller gets it
            return error

    # -- watches --------------------------------------------------------------------------------------------------------------

    def _watch(self, watch: Watch) -> bool:
        self._watches = [other for other in self._watches if other.alive]
        self._watches.append(watch)
        watch.live = bool(self._topology.leader_id)
        return True

    def _stop_watch(self, message: StopWatch) -> bool:
        self._watches = [watch for watch in self._watches if watch.ref is not message.ref]
        return True

    def _serve(self, watch: Watch, now: float) -> None:
        """Send the next changes, unless the receiver is still busy with the last ones."""
        if watch.sent is None and now >= watch.retry_at and (message := watch.message(self._state)) is not None:
            watch.sent = sent = watch.ref.ask(message, block=False)
            self.when_done(sent, lambda sent: self._served(watch, sent))

    def _served(self, watch: Watch, sent: LightFuture) -> None:
        watch.sent = None
        if isinstance(sent.error, pykka.ActorDeadError):
            self._watches = [other for other in self._watches if other is not watch]
        elif sent.error is not None:
            self.log.warning("the receiver of a watch failed, and gets everything again: %s", describe(sent.error))
            watch.begin()
            watch.retry_at = time.monotonic() + RETRY

    # -- leases and times to live, on the leader ------------------------------------------------------------------------------

    def _set_topology(self, topology: Topology) -> None:
        before, self._topology = self._topology, topology
        for watch in self._watches:
            watch.live = bool(topology.leader_id)
        if not topology.leads:
            self._keys = None
        elif self._keys is None or topology.term != before.term:
            self._keys = KeyTimers(self._state, time.monotonic())
            if self._leases is None or self._leases.term != topology.term:
                self._leases = LeaderLeases(self._state, topology.term)
            else:  # this node seemed not to lead while its disk did not answer
                self._leases.start_afresh()
        if topology.leader_id != before.leader_id:
            self._renewal, self._retry_at = None, 0.0  # the old leader may never answer
            self._alone_since = None if topology.leader_id else time.monotonic()

    def _lead(self, now: float) -> Iterable[float]:
        """Propose the expiries that are due. Returns the times at which to check again."""
        if self._leases is None or self._keys is None:  # it doesn't lead
            return ()
        ended = self._leases.check(now)
        for command in (*((ended,) if ended is not None else ()), *self._keys.check(now)):
            self._propose(command)
        return self._leases.wake_at, self._keys.wake_at

    def _propose(self, command: Command) -> LightFuture:
        if isinstance(command, (EndProcess, ExpireLeases)):
            command = command._replace(time=int(time.time() * 1000))
        return self._send(StateCommand(*encode(command), timeout=PROPOSAL_TIMEOUT))

    def _renew_lease(self, message: RenewLease) -> Any:
        """Renew a lease, and then confirm that this node still leads.

        Without the confirmation, a new leader could already be timing the lease.
        """
        index = self._leases.renew(message.node, time.monotonic()) if self._leases is not None and self._topology.leads else None
        if index is None:
            raise NotLeader
        reply, term, confirmed = self.reply_to or LightFuture(), self._topology.term, self._confirm()

        def answer() -> None:
            point: ReadPoint | None = confirmed.get() if confirmed.error is None else None
            if point is not None and point.leadership.term == term:
                reply.set(index)
            else:
                reply.fail(NotLeader())

        confirmed.on_done(answer)
        return LATER

    # -- the lease of this node -----------------------------------------------------------------------------------------------

    def _renew(self, now: float) -> Iterable[float]:
        """Renew this node's lease while its processes own something."""
        ttls = self._state.ownership.ttls(self.node)
        if not ttls:
            self._renewed_at = 0.0
            return ()
        if not self._renewed_at:  # the command that acquired something counts like a renewal, unless it was sent before this node started
            self._renewed_at = now if now > self._patient_until else -math.inf
        due = max(self._renewed_at + ttls[0] / RENEWALS, self._retry_at)
        if self._renewal is not None:
            return ()
        if now < due:
            return (due,)
        leader = self._topology.leader_id
        if not leader or now - self._lease.waits_since > ttls[-1]:  # this node lags so far that its processes have lost everything
            self._retry_at = now + RENEWAL_PAUSE
            return (self._retry_at,)
        # A leader renews its own lease by message too, because it must confirm that it leads.
        here = leader == self.node
        self._renewal = renewal = self.ref.ask(RenewLease(self.node), block=False) if here else self._renew_there(leader, RENEWAL_TIMEOUT)
        self.when_done(renewal, lambda renewal: self._renewal_answered(renewal, now))
        return ()

    def _renewal_answered(self, renewal: LightFuture, sent: float) -> None:
        if self._renewal is renewal:
            self._renewal = None
        if renewal.error is None:
            self._renewed_at = max(sent, self._renewed_at)
            self._lease.answered(sent, renewal.get())
        else:
            self._retry_at = time.monotonic() + RENEWAL_PAUSE

    # -- the processes of this node -------------------------------------------------------------------------------------------

    def _process_started(self, message: ProcessStarted) -> None:
        self._processes.add(message.process)
        self._ended.pop(message.process, None)

    def _process_ended(self, message: ProcessEnded) -> None:
        self._processes.discard(message.process)
        self._seen = 0

    def _release_ended(self, now: float) -> Iterable[float]:
        """Release everything that ended processes own.

        A process may have sent a request just before it ended, so check again whenever this node acquires something.
        """
        ownership = self._state.ownership
        latest = ownership.latest.get(self.node, 0)
        if latest != self._seen:
            self._seen = latest
            for process in ownership.processes(self.node) - self._processes:
                self._ended.setdefault(process, max(now, self._patient_until))
        for process, when in list(self._ended.items()):
            if not ownership.of_process(self.node, process):
                del self._ended[process]
            elif when <= now:
                self._propose(EndProcess(self.node, process))
                self._ended[process] = now + RETRY
        return self._ended.values()

    def _release_at_end(self, message: ReleaseEnded) -> Any:
        self._processes.discard(message.process)
        processes = self._state.ownership.processes(self.node) - self._processes
        released = [self._propose(EndProcess(self.node, process)) for process in processes]
        gather(released).pass_to(self.reply_to)
        return LATER


_HANDLERS: Final[dict[type, Callable[[StateHandler, Any], Any]]] = {
    BeginCommands: lambda self, message: self._state.index,
    SnapshotCommands: StateHandler._snapshot,
    RestoreCommands: StateHandler._restore,
    Topology: StateHandler._set_topology,
    WatchMap: lambda self, message: self._watch(MapWatch(message)),
    WatchOwned: lambda self, message: self._watch(OwnedWatch(message, self.node)),
    StopWatch: StateHandler._stop_watch,
    ProcessStarted: StateHandler._process_started,
    ProcessEnded: StateHandler._process_ended,
    ReleaseEnded: StateHandler._release_at_end,
    GetJobs: lambda self, message: queries.jobs_status(self._state, int(time.time() * 1000)),
    RenewLease: StateHandler._renew_lease,
}

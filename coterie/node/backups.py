"""Takes a backup of the running node, and finds out whether it is current.

The leader says how far the log is committed. A backup that reaches this entry has all that was acknowledged before the request.
Any other backup is stale. A node gives one only if the operator insists, or if it knows no server that could do better.
"""

from __future__ import annotations

import contextlib
import queue
import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final

import attrs

from coterie import __version__
from coterie.actors.errors import DeadlineExceeded, InvalidRequest, NotLeader
from coterie.actors.management.messages import PATIENCE as COPY_PATIENCE
from coterie.actors.management.messages import TakeBackup, TakenBackup
from coterie.actors.quorum.topology import META_HTTP, META_MGMT, Observed
from coterie.actors.raft.messages import GetRaftReport, MakeDurable, RaftReport, RaftSnapshot
from coterie.actors.replication.messages import CommandsUpTo, GetReplicationView, ReplicationView
from coterie.actors.runtime import LightFuture, WhenDone, run_in_thread
from coterie.actors.runtime.futures import refused, succeeded, then
from coterie.node.fitness import sound_members
from coterie.node.maintenance.backup_header import BackupPositions
from coterie.node.requests import RoutedRequest, Router
from coterie.node.start import Components
from coterie.proto.backup import BackupHeader
from coterie.proto.raft_messages import NONVOTER, STAGING, VOTER, Configuration, Server
from coterie.state.messages import StoreState

PATIENCE: Final = 5.0  # A backup waits this many seconds to find a leader and to apply what that leader has committed.
INSIST: Final = "To get its stale data anyway, give --allow-stale, or ask for /backup?allow_stale=true"

_SUFFRAGE: Final = {"voter": VOTER, "learner": NONVOTER, "staging": STAGING}


def back_up_leader(observed: Observed, components: Components) -> TakenBackup:
    """Take a backup of a leader, and run its steps in the calling thread.

    So it also works while the supervisor stops the node.
    """
    steps: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
    reply = LightFuture()
    reply.on_done(lambda: steps.put(lambda: None))

    def when_done(future: LightFuture, step: Callable[[LightFuture], object]) -> None:
        future.on_done(lambda: steps.put(partial(step, future)))

    Backup(components, observed, when_done, TakeBackup(), reply).begin_as_leader()
    with contextlib.suppress(queue.Empty):
        while not reply.done:
            steps.get(timeout=COPY_PATIENCE)()
        taken: TakenBackup = reply.get()
        return taken
    raise DeadlineExceeded(f"{observed.me} has made no backup within {COPY_PATIENCE:g} s; check its disk")


class Backup:
    """One request for a backup. Its steps run in the thread of `when_done`.

    Args:
        reply: Gets the TakenBackup.
    """

    def __init__(self, components: Components, observed: Observed, when_done: WhenDone, message: TakeBackup, reply: LightFuture) -> None:
        self._components, self._observed, self._when_done = components, observed, when_done
        self._insists = message.allow_stale
        self._reply = reply
        self._as_of = _iso(time.time())
        self._committed: int | None = None  # A current backup must reach this log index. It is None until a leader has named it.
        self._stale = ""  # This text says why the backup may lack acknowledged writes.

    def begin(self, router: Router, lacks_entries: bool) -> None:
        """Resolve the reply, or raise InvalidRequest.

        Args:
            lacks_entries: See `CatchUp.lacks_entries`.
        """
        me = self._observed.me
        if not self._observed.topology.in_quorum:
            raise InvalidRequest(f"{me} is in no quorum, so its records may be incomplete; back up a server of the quorum")
        if lacks_entries and not self._insists:  # This node may have lost its data, and an empty backup must not replace a good one.
            raise InvalidRequest(
                f"{me} has not caught up, so its records may be incomplete; back up another server, or try again later. {INSIST}"
            )
        self._refuse_if_odd()
        caught_up = LightFuture()
        deadline = time.monotonic() + PATIENCE
        router.place(RoutedRequest("backup", caught_up, deadline, self._ask_self, self._ask_leader, foreign=self._follow_foreign))
        self._when_done(caught_up, lambda _: self._store())

    def begin_as_leader(self) -> None:
        """Like `begin`, but ask no other node. The reply fails unless this one leads."""
        self._refuse_if_odd()
        caught_up = self._ask_self()
        self._when_done(caught_up, lambda _: self._store() if caught_up.error is None else caught_up.pass_to(self._reply))

    def _refuse_if_odd(self) -> None:
        if (odd := self._components.fitness.signs.odd) and not self._insists:
            raise InvalidRequest(f"{self._observed.me} is the odd replica: {odd}. Back up another server. {INSIST}")

    # -- catching up ----------------------------------------------------------------------------------------------------------

    def _ask_self(self) -> LightFuture:
        return self._after(self._components.replication.read_from(lease=False), lambda _: self._catch_up(0))

    def _ask_leader(self, address: str, timeout: float) -> LightFuture:
        client = self._components.client
        # A deposed leader reports a status too, but only one that a quorum confirms answers a read.
        status = self._after(client.read_index(address, False, timeout), lambda _: client.status(address, timeout))
        return self._after(status, lambda leader: self._catch_up(leader.commit_index))

    def _follow_foreign(self, _address: str, _timeout: float) -> LightFuture:
        """A leader of go-cluster answers no such question, so rely on its heartbeats."""
        return self._catch_up(0) if self._observed.raft.leader_id else refused(NotLeader())

    def _catch_up(self, index: int) -> LightFuture:
        """Wait until this node has applied that entry, and all commits that it knows."""

        def apply(raft: RaftReport) -> LightFuture:
            self._committed = max(index, raft.commit_index)
            applied: LightFuture = self._components.publisher.ask(CommandsUpTo(self._committed), block=False)
            return applied

        return self._after(self._components.raft.ask(GetRaftReport(), block=False), apply)

    # -- copying --------------------------------------------------------------------------------------------------------------

    def _store(self) -> None:
        components = self._components
        committed = self._committed  # The index is read now, because a leader's answer that comes later doesn't count.
        # Storing the shared state keeps what was deleted out of the backup. On a full disk that fails, and the backup has the commands.
        stored = components.replication.state.ask(StoreState(), block=False)
        durable = self._after(stored, lambda _: components.publisher.ask(MakeDurable(), block=False))
        judged = self._after(durable, lambda index: self._judge(index, committed))
        self._after(judged, lambda _: self._copy()).pass_to(self._reply)

    def _judge(self, stored: int, committed: int | None) -> LightFuture:
        """Refuse a stale backup, or find the age of its data."""
        if committed is not None and stored >= committed:
            return succeeded()
        me = self._observed.me
        self._stale = "no leader has confirmed that it is current" if committed is None else f"it has entry {stored:,} of {committed:,}"
        if cause := self._components.fitness.reason:
            self._stale += f" ({cause})"
        if not self._insists and (better := self._better_servers()):
            return refused(InvalidRequest(f"{me} may lack acknowledged writes: {self._stale}. Back up {' or '.join(better)}. {INSIST}"))
        return then(run_in_thread(f"{me}/backup", self._components.replication.newest_write), self._set_age)

    def _better_servers(self) -> list[str]:
        """Describe the other servers that can probably give a current backup."""
        observed = self._observed
        if not observed.topology.leader_id:
            return []
        members = observed.membership.members
        sound = sound_members(members) & {server.id for server in observed.raft.servers} - {observed.me}
        return [f"{each.id} at {each.meta.get(META_HTTP) or each.meta.get(META_MGMT, each.addr)}" for each in members if each.id in sound]

    def _set_age(self, newest_write: float | None) -> None:
        # Another node's clock may have put the write in the future.
        self._as_of = "" if newest_write is None else _iso(min(newest_write, time.time()))

    def _copy(self) -> LightFuture:
        components = self._components
        # The positions in the topics come first, so that none lies beyond the snapshot.
        view = components.publisher.ask(GetReplicationView(), block=False)
        report = self._after(view, lambda _: components.raft.ask(GetRaftReport(), block=False))
        snapshot = self._after(report, lambda _: components.replication.snapshot_for_backup())
        handlers = self._after(snapshot, lambda _: run_in_thread(f"{self._observed.me}/backup", components.replication.handlers))

        def close_if_failed() -> None:
            if handlers.error is not None and snapshot.error is None:
                snapshot.get().content.close()

        handlers.on_done(close_if_failed)
        return then(handlers, lambda positions: self._taken(view.get(), report.get(), snapshot.get(), positions))

    def _taken(self, replication: ReplicationView, raft: RaftReport, snapshot: RaftSnapshot, handlers: BackupPositions) -> TakenBackup:
        servers = tuple(Server(s.id, s.address, _SUFFRAGE[s.suffrage]) for s in raft.servers if s.suffrage in _SUFFRAGE)
        end = (snapshot.index, snapshot.term)
        header = BackupHeader(
            node_id=self._observed.me,
            created=_iso(time.time()),
            version=__version__,
            online=True,
            term=raft.term,
            applied=end,
            last=end,
            configuration_index=raft.configuration_index,
            configuration=Configuration(servers),
            cursors={topic.topic: max(1, topic.delivered + 1) for topic in replication.topics},
            handlers=attrs.asdict(handlers),
            as_of=self._as_of,
            stale=self._stale,
        )
        return TakenBackup(header, snapshot.content)

    def _after(self, first: LightFuture, step: Callable[[Any], LightFuture]) -> LightFuture:
        """Run `step` with the value of `first`. Returns the outcome of both."""
        outcome = LightFuture()
        self._when_done(first, lambda _: (first if first.error is not None else step(first.get())).pass_to(outcome))
        return outcome


def _iso(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="seconds")

"""Our Raft server without the rest of the node."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

from coterie.actors.messages import TransferLeadership
from coterie.actors.raft.actor import RaftActor
from coterie.actors.raft.log import MemoryLog, RaftLog
from coterie.actors.raft.messages import ChangeQuorum, Committed, EntriesApplied, GetRaftView, Propose, RaftView, SetSink
from coterie.actors.raft.settings import Settings
from coterie.actors.runtime import Actor, Crash, LightFuture, Ref
from coterie.proto.raft_messages import COMMAND, LogEntry
from coterie.transport.tls import Tls
from tests.support.ports import free_address


class Recorder(Actor):
    """A state machine that passes every committed entry to `take`."""

    concern = "recorder"

    def __init__(self, node: str, raft: Ref, take: Callable[[list[LogEntry]], None]) -> None:
        super().__init__(node)
        self._raft, self._take = raft, take

    def on_receive(self, message: Any) -> None:
        if isinstance(message, Committed):
            entries = [entry for entry, _ in message.entries]
            self._take(entries)
            self._raft.send(EntriesApplied(entries[-1].index))


class RaftPeer:
    """Our Raft server with a recording state machine.

    To restart it, close it and create one with the same `log` and `bind=peer.address`.
    """

    def __init__(self, name: str, *, bind: str = "", log: RaftLog | None = None, bootstrap: bool = False, tls: Tls | None = None) -> None:
        self.name = name
        self.log: RaftLog = log if log is not None else MemoryLog()
        self.crashes: list[Crash] = []
        self._news = threading.Condition()
        self._entries: list[LogEntry] = []
        self._view = RaftView()
        self.ref: Ref = RaftActor.start(
            name,
            bind or free_address(),
            self.log,
            Settings(),
            bootstrap=bootstrap,
            wait_for_sink=True,
            tls=tls,
            observe=self._observe,
            on_crash=self.crashes.append,
        )
        started: LightFuture = self.ref._actor_weakref().started
        self.address: str = started.get(timeout=5)
        self._recorder = Recorder.start(name, self.ref, self._take)
        self.ref.tell(SetSink(self._recorder))

    def _take(self, entries: list[LogEntry]) -> None:
        with self._news:
            self._entries += entries
            self._news.notify_all()

    def _observe(self, view: RaftView, _: object) -> None:
        with self._news:
            self._view = view
            self._news.notify_all()

    def wait_view(self, matches: Callable[[RaftView], bool], within: float = 10.0) -> RaftView:
        """Wait until the server's view matches.

        Changes of role, term, leader and servers are reported; those of indexes are not.
        """
        with self._news:
            if not self._news.wait_for(lambda: matches(self._view), within):
                raise AssertionError(f"{self.name}: no matching view within {within} s: {self._view}")
            return self._view

    def leads(self, within: float = 10.0) -> RaftView:
        return self.wait_view(lambda view: view.role == "leader", within)

    def view(self) -> RaftView:
        view: RaftView = self.ref.ask(GetRaftView(), timeout=5)
        return view

    def commands(self) -> list[LogEntry]:
        """Return the commands that this server applied, in order."""
        with self._news:
            return [entry for entry in self._entries if entry.kind == COMMAND]

    def wait_command(self, data: bytes, within: float = 10.0) -> LogEntry:
        """Wait until this server has applied the command `data`."""

        def found() -> LogEntry | None:
            return next((entry for entry in reversed(self._entries) if entry.kind == COMMAND and entry.data == data), None)

        with self._news:
            if not self._news.wait_for(lambda: found() is not None, within):
                raise AssertionError(f"{self.name}: {data!r} was not applied within {within} s: {self._view}")
            entry = found()
            assert entry is not None
            return entry

    def propose(self, commands: list[bytes], within: float = 10.0) -> list[int]:
        """Propose all commands at once, and return their indexes when they are committed."""
        deadline = time.monotonic() + within
        futures: list[LightFuture] = [self.ref.ask(Propose(data), block=False) for data in commands]
        return [future.get(timeout=max(0.0, deadline - time.monotonic())) for future in futures]

    def add(self, name: str, address: str, within: float = 10.0) -> None:
        self.ref.ask(ChangeQuorum("join", name, address, time.monotonic() + within), timeout=within + 1)

    def remove(self, name: str, within: float = 10.0) -> None:
        self.ref.ask(ChangeQuorum("leave", name, "", time.monotonic() + within), timeout=within + 1)

    def transfer(self, name: str, within: float = 10.0) -> None:
        self.ref.ask(TransferLeadership(name), timeout=within)

    def stored(self, last: int) -> list[LogEntry]:
        """Return the log from the beginning to `last`."""
        found: list[LogEntry] = []
        while len(found) < last:
            found += self.log.entries(len(found) + 1, last, 1 << 20)
        return found

    def stop(self) -> None:
        """End the server like a crash: its connections close without notice."""
        self.ref.stop()

    def close(self) -> None:
        self.ref.stop()
        self._recorder.stop()
        assert not self.crashes, [repr(crash.error) for crash in self.crashes]

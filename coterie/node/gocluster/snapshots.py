"""Handles the snapshots of go-cluster leaders.

These contain only the roster, without topics, records or message ids. A node that installed only the roster would number later records
differently from the other coterie nodes. So it fetches the whole state from another coterie node.
"""

from __future__ import annotations

import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import IO, Any, Final

import attrs

from coterie.actors.disk.data_dir import room_in
from coterie.actors.errors import CoterieError
from coterie.actors.management.client import NodeClient
from coterie.actors.management.messages import StateEnd, StateReach
from coterie.actors.quorum.topology import META_GRPC, is_foreign
from coterie.actors.raft.log import SnapshotMark
from coterie.actors.raft.log_format import pack_mark
from coterie.actors.raft.messages import InstallRoster, InstallSnapshot
from coterie.actors.raft.snapshot_manager import ForeignSnapshots
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture, run_in_thread
from coterie.proto.errors import WireError
from coterie.proto.raft_codec import decode_configuration
from coterie.proto.raft_messages import OTHER_FORM
from coterie.proto.roster import RosterRow, decode_document
from coterie.transport.logs import Log
from coterie.transport.raft_server import ReplyHandle

MOST_DOCUMENT: Final = 4 << 20  # A roster may have this many bytes, which is enough for about ten thousand members.
PUT_OFF: Final = "snapshots of hashicorp/raft put off"
REACH_PATIENCE: Final = 10.0  # The other node has this many seconds to report how far its state reaches.
# Two parts of the state may be this many seconds apart, since the other node first writes its whole state to a file.
SILENCE: Final = 120.0
CHECK_EVERY: Final = 0.5  # Two checks of a transfer are this many seconds apart.


@attrs.define(frozen=True)
class RosterSnapshot:
    """The snapshot of the go-cluster leader `sender`, as of the entry (index, term).

    Attributes:
        servers: The servers of the quorum.
        document: The encoded roster.
    """

    sender: str
    index: int
    term: int
    servers: tuple[str, ...]
    document: bytes


@attrs.define(frozen=True)
class StateFound:
    """The state of `node` as of the entry (index, term).

    Attributes:
        content: As in `InstallSnapshot`.
        configuration: The encoded configuration of the quorum.
    """

    node: str
    content: IO[bytes]
    index: int
    term: int
    configuration_index: int
    configuration: bytes


@attrs.define(frozen=True)
class NothingStored:
    """No other coterie node has ever had a log or records, so no state is missing."""


@attrs.define(frozen=True)
class StateUnavailable:
    """No node has sent its state.

    Attributes:
        retry: Whether a later attempt may succeed. If not, the snapshot can't be used.
    """

    reason: str
    retry: bool = True


SearchOutcome = StateFound | NothingStored | StateUnavailable


class GoSnapshots(ForeignSnapshots):
    """Installs the snapshots of go-cluster leaders. Runs in the Raft actor's thread.

    This node refuses the snapshot until another node sends its state, and go-cluster retries after at most ten seconds. The operator must
    remove permanently lost nodes from the cluster, or the wait may never end. If no other node has ever stored anything, this node installs
    only the roster, and reports the missing records as a `ReplicationGap`.

    Args:
        search: Returns a future with a SearchOutcome.
    """

    def __init__(self, search: Callable[[RosterSnapshot], LightFuture], *args: Any) -> None:
        super().__init__(*args)
        self._search = search
        self._searching = False
        self._installing: LightFuture | None = None
        # This pair holds the index of the entry that this server needs, and the reason why it waits.
        self._waits: tuple[int, str] | None = None

    @property
    def waits_for(self) -> str:
        if self._waits is not None and self._core().commit >= self._waits[0]:
            self._waits = None
        return self._waits[1] if self._waits is not None else ""

    def _complete(self, handle: ReplyHandle, sender: str, mark: SnapshotMark, content: IO[bytes]) -> None:
        document = content.read(MOST_DOCUMENT + 1)
        if len(document) > MOST_DOCUMENT:
            self._refuse(handle, sender, f"it has more than {MOST_DOCUMENT} bytes and cannot be a roster")
        elif self._searching or (self._installing is not None and not self._installing.done):
            self._core().not_installed(handle, "an earlier snapshot is still being completed", time.monotonic())
        else:
            self._searching = True
            if not self.waits_for:
                self._waits = mark.index, f"{_describe(sender, mark)}; this node asks the other coterie nodes for the rest"
            servers = tuple(server.id for server in mark.configuration.servers)
            search = self._search(RosterSnapshot(sender, mark.index, mark.term, servers, document))
            self._when_done(search, lambda search: self._found(handle, sender, mark, document, search.get()))

    def _found(self, handle: ReplyHandle, sender: str, mark: SnapshotMark, document: bytes, outcome: SearchOutcome) -> None:
        self._searching = False
        if isinstance(outcome, StateFound):
            self._install_state(handle, sender, mark, outcome)
        elif isinstance(outcome, NothingStored):
            commit = self._core().commit
            self._notes.warning(
                "installing the roster of the Go leader %s up to entry %d; no coterie node has the records after entry %d",
                sender,
                mark.index,
                commit,
            )
            self._installing = self._install(InstallRoster(document, mark.index, mark.term, pack_mark(mark), commit), handle, mark)
        elif outcome.retry:
            self._put_off(handle, sender, mark, outcome.reason)
        else:
            self._refuse(handle, sender, outcome.reason)

    def _install_state(self, handle: ReplyHandle, sender: str, mark: SnapshotMark, found: StateFound) -> None:
        try:
            end = SnapshotMark(found.index, found.term, found.configuration_index, decode_configuration(found.configuration))
            problem = _mismatch(mark, end, sender, self._stored_term())
        except WireError as error:
            problem = f"its configuration does not decode: {error}"
        if problem:
            found.content.close()
            self._put_off(handle, sender, mark, f"the state of {found.node} can't replace the snapshot: {problem}")
        elif end.index <= self._core().applied:
            found.content.close()
            self._core().installed(handle, mark, time.monotonic())
        else:
            self._notes.info(
                "installing the state of %s up to entry %d, since the snapshot of %s has only the roster", found.node, end.index, sender
            )
            self._installing = self._install(InstallSnapshot(found.content, end.index, end.term, pack_mark(end)), handle, end)

    def _refuse(self, handle: ReplyHandle, sender: str, reason: str) -> None:
        """Refuse a snapshot that can't be used, even with the state of another node."""
        self._waits = None
        super()._refuse(handle, sender, reason)

    def _put_off(self, handle: ReplyHandle, sender: str, mark: SnapshotMark, reason: str) -> None:
        self._waits = mark.index, f"{_describe(sender, mark)}; this node waits for the state of another coterie node: {reason}"
        self._complain(PUT_OFF, sender, reason)
        self._core().not_installed(handle, reason, time.monotonic())


def _describe(sender: str, mark: SnapshotMark) -> str:
    return f"the Go leader {sender} has compacted its log up to entry {mark.index}, and its snapshot has only the roster"


def _mismatch(mark: SnapshotMark, found: SnapshotMark, sender: str, term: int) -> str:
    """Return why the state `found` can't replace the snapshot `mark`, or "".

    Args:
        term: The term that this server has stored.
    """
    if found.index < mark.index or found.term < mark.term or (found.index == mark.index and found.term != mark.term):
        return f"it ends at entry {found.index} of term {found.term}, but entry {mark.index} of term {mark.term} is needed"
    if found.term > term:  # With a state from a later term, the log would be behind the state machine after a crash.
        return f"it is of term {found.term}, but this server has only seen term {term}"
    if found.configuration_index > found.index:
        return f"its configuration is from entry {found.configuration_index}, which is after its end"
    if not any(server.id == sender for server in found.configuration.servers):
        return f"{sender} is not in its quorum, so it belongs to another cluster"
    return ""


class StateSearch:
    """Fetches the replicated state from the first node that has applied enough.

    `node.peers.StateForOthers` answers on that node.

    Args:
        topology: Returns the latest topology.
        directory: Directory for the file with the state. None: the system's temporary directory.
    """

    def __init__(self, node: str, client: NodeClient, topology: Callable[[], Topology], directory: Path | None) -> None:
        self._node, self._client, self._topology, self._directory = node, client, topology, directory
        self._log = Log(f"coterie.{node}.raft", node, "raft")

    def __call__(self, snapshot: RosterSnapshot) -> LightFuture:
        """Search in a separate thread. Returns a future with a SearchOutcome."""
        return run_in_thread(f"{self._node}/state-of-others", lambda: self._outcome(snapshot))

    def _outcome(self, snapshot: RosterSnapshot) -> SearchOutcome:
        try:
            return self._search(snapshot)
        except WireError as error:
            return StateUnavailable(f"the snapshot of {snapshot.sender} is not a roster of go-cluster: {error}", retry=False)
        except OSError as error:
            return StateUnavailable(f"could not create a file for the state: {error}")
        except Exception as error:  # noqa: BLE001
            # A bug here must not leave the server without an answer.
            self._log.exception("could not ask the other nodes for their state")
            return StateUnavailable(f"could not ask for the state: {error}")

    def _search(self, snapshot: RosterSnapshot) -> SearchOutcome:
        topology = self._topology()
        if topology.makes.get(snapshot.sender):
            return StateUnavailable(
                f"{OTHER_FORM} 1: {snapshot.sender} is a coterie node, and coterie nodes send another form", retry=False
            )
        replies: dict[str, StateReach | str] = {}
        for name in possible_sources(self._node, snapshot.servers, decode_document(snapshot.document), topology.makes):
            address = topology.grpc_addr.get(name, "")
            reply = self._fetch(name, address, snapshot.index) if address else "is down"
            if isinstance(reply, StateFound):
                return reply
            replies[name] = reply
        return without_state(snapshot.index, replies)

    def _fetch(self, name: str, address: str, at_least: int) -> StateFound | StateReach | str:
        """Fetch the state of a node.

        Returns:
            The state, or a StateReach if the state ends before `at_least`, or a string that says why it did not arrive.
        """
        # The file outlives this method if it is complete, and the receiver closes it.
        content = tempfile.TemporaryFile(dir=self._directory, prefix="state-")  # noqa: SIM115
        download = _Download(content, room_in(self._directory))
        ended = threading.Event()

        def closed(error: Exception | None) -> None:
            download.problem = download.problem or (str(error) if error is not None else "")
            ended.set()

        try:
            stream = self._client.state(address, at_least, download.take, closed)
            while not ended.wait(CHECK_EVERY):
                if time.monotonic() - download.heard > (SILENCE if download.reach is not None else REACH_PATIENCE) or download.problem:
                    stream.close()
                    download.problem = download.problem or "it stopped answering"
                    break
        except CoterieError as error:
            download.problem = str(error)
        end = download.end()
        if end is not None:
            return StateFound(name, content, end.index, end.term, end.configuration_index, end.configuration)
        content.close()
        if download.reach is not None and download.reach.applied < at_least:
            return download.reach
        return f"at {address} did not send its state: {download.problem or 'the stream ended early'}"


class _Download:
    """A state that another node is sending.

    Args:
        free: Bytes of disk space that the state may use.
    """

    def __init__(self, content: IO[bytes], free: int) -> None:
        self.heard = time.monotonic()
        self.reach: StateReach | None = None
        self.problem = ""
        self._content, self._free, self._size = content, free, 0
        self._end: StateEnd | None = None

    def take(self, part: StateReach | StateEnd | bytes) -> None:
        """Process a part of the state. Runs in the stream's thread."""
        self.heard = time.monotonic()
        if self.problem:
            return
        if isinstance(part, StateReach):
            self.reach = part
        elif isinstance(part, StateEnd):
            self._end = part
            if part.size > self._free:
                self.problem = f"the state has {part.size} bytes, but the disk has space for only {self._free}; free space on the disk"
        else:
            self._size += len(part)
            try:
                self._content.write(part)
            except (OSError, ValueError) as error:  # A ValueError means that the search has closed the file.
                self.problem = str(error)

    def end(self) -> StateEnd | None:
        """Return the end of the state, or None if the state has not arrived completely."""
        if self._end is None or self.problem or self._size != self._end.size:
            return None
        self._content.seek(0)
        return self._end


def possible_sources(me: str, servers: Iterable[str], rows: Iterable[RosterRow], makes: Mapping[str, bool]) -> list[str]:
    """Return the ids of other nodes that may have records, quorum members first.

    Every coterie node that has applied a part of the log has records, even if it is down or has left the quorum. A server counts as a
    coterie node unless gossip or the roster shows that it runs go-cluster.

    Args:
        servers, rows: The quorum and the roster in the snapshot.
        makes: See `Topology`.
    """
    of_roster = {row.id: META_GRPC in row.meta for row in rows if row.meta is not None and (META_GRPC in row.meta or is_foreign(row.meta))}
    known = {**of_roster, **makes}
    quorum = sorted(set(servers) - {me})
    found = [name for name in quorum if known.get(name, True)]
    return found + sorted(name for name, ours in known.items() if ours and name != me and name not in quorum)


def without_state(index: int, replies: Mapping[str, StateReach | str]) -> NothingStored | StateUnavailable:
    """Decide what to do when no node has sent a state up to entry `index`.

    Args:
        replies: {node: how far its state reaches, or why it did not answer}, for each of `possible_sources`.
    """
    reasons = [
        f"{name} {reply}" if isinstance(reply, str) else f"{name} has entries up to {reply.applied}, but {index} is needed"
        for name, reply in replies.items()
        if isinstance(reply, str) or not reply.empty
    ]
    return StateUnavailable("; ".join(reasons)) if reasons else NothingStored()

"""Receives snapshots from a leader, and sends snapshots to followers.

The state machine creates and installs their content. `Incoming` runs in the threads of the connections. Such a thread reads no data until
the core has accepted the snapshot, so TCP makes the sender wait too. `Outgoing` has a thread for each follower that needs a snapshot.
"""

from __future__ import annotations

import contextlib
import os
import queue
import shutil
import socket
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import IO, Final, cast

import attrs

from coterie.actors.disk.data_dir import room_in
from coterie.actors.disk.flush import SYNC_BYTES
from coterie.actors.errors import CoterieError
from coterie.actors.raft.log import RaftLog
from coterie.actors.raft.messages import RaftSnapshot, TakeSnapshot
from coterie.actors.raft.ready import SendSnapshot, SnapshotToken
from coterie.actors.runtime import LightFuture
from coterie.proto.raft_codec import encode_configuration
from coterie.proto.raft_messages import GO_SNAPSHOT, OTHER_FORM, OWN_SNAPSHOT, Header, Request, Response, RpcError, SnapshotRequest
from coterie.proto.raft_stream import SnapshotData
from coterie.transport.errors import AddressError, DialError
from coterie.transport.logs import Log
from coterie.transport.raft_server import ReplyHandle
from coterie.transport.raft_snapshot import send_snapshot
from coterie.transport.stream import hang_up
from coterie.transport.tls import Tls

FREE_SPACE: Final = "free space on the disk"
MOST_INCOMING: Final = 2  # At most this many snapshots arrive at once. The limit is needed because any Raft server can send one.
SILENCE: Final = 10.0  # After this many seconds without data, another snapshot may replace an arriving one.
DECISION_PATIENCE: Final = 10.0  # A transfer waits this many seconds for the Raft actor's decision.
MOST_PIECES: Final = 16  # If a snapshot is installed while it arrives, at most this many received pieces wait to be read.
TAKE_PATIENCE: Final = 600.0  # The state machine has this many seconds to write a snapshot.


class SnapshotStream:
    """A snapshot that one thread reads while another receives it.

    It can be read only once. Any thread can close it.

    Attributes:
        size: The number of bytes in the snapshot.
    """

    def __init__(self, size: int) -> None:
        self.size, self._left, self.closed = size, size, False
        self._changed = threading.Condition()
        self._pieces: deque[bytes] = deque()
        self._problem = ""

    def __enter__(self) -> SnapshotStream:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def seekable(self) -> bool:
        return False

    def write(self, piece: bytes) -> None:
        """Append a piece, waiting while too many are unread. Does nothing after `close`."""
        with self._changed:
            self._changed.wait_for(lambda: self.closed or len(self._pieces) < MOST_PIECES)
            if not self.closed:
                self._pieces.append(piece)
                self._changed.notify_all()

    def cut(self, why: str) -> None:
        """End the stream early. The reader gets `why` as the error."""
        with self._changed:
            self._problem = why
            self._changed.notify_all()

    def read(self, size: int) -> bytes:
        """Return `size` bytes, or fewer at the end of the snapshot.

        Raises:
            OSError: The stream ended early, was closed, or had no data for `SILENCE` seconds.
        """
        parts = []
        with self._changed:
            size = min(size, self._left)
            self._left -= size
            while size:
                if not self._changed.wait_for(lambda: self._pieces or self._problem or self.closed, SILENCE):
                    self._problem = f"no data arrived for {SILENCE:g} s"
                if self.closed or not self._pieces:
                    raise ConnectionAbortedError(self._problem or "the snapshot was closed")
                piece = self._pieces.popleft()
                if len(piece) > size:
                    self._pieces.appendleft(piece[size:])
                    piece = piece[:size]
                parts.append(piece)
                size -= len(piece)
                self._changed.notify_all()
        return b"".join(parts)

    def close(self) -> None:
        with self._changed:
            self.closed = True
            self._pieces.clear()
            self._changed.notify_all()


@attrs.define
class _Transfer:
    """A snapshot that is being received.

    Attributes:
        wanted: Resolves to the decision of the actor.
        file: None until the actor has accepted the snapshot.
        heard: The monotonic time at which the latest data arrived.
        lock: Held while a thread writes or closes the file.
    """

    request: SnapshotRequest
    wanted: LightFuture
    file: IO[bytes] | SnapshotStream | None = None
    heard: float = 0.0
    unsynced: int = 0  # This counts the bytes written since the last sync.
    lock: threading.Lock = attrs.field(factory=threading.Lock)


class Incoming:
    """Stores incoming snapshots in temporary files.

    If the disk has no space for a file, the state machine installs the snapshot while it arrives.

    Args:
        directory: The directory for the files. None: the system's directory for temporary files.
        tell: Called with (handle, request, content, problem) when the content can be read. The content is a file, or a stream that is not
            seekable. It is None if the snapshot could not be stored, and `problem` then gives the reason.
        count: Counts refused snapshots by reason.
    """

    def __init__(
        self,
        directory: Path | None,
        tell: Callable[[ReplyHandle, SnapshotRequest, IO[bytes] | None, str], object],
        count: Callable[[str], None],
        log: Log,
    ) -> None:
        self._directory, self._tell, self._count, self._log = directory, tell, count, log
        self._lock = threading.Lock()
        self._transfers: dict[ReplyHandle, _Transfer] = {}
        self._closed = False

    def close(self) -> None:
        """Refuse all snapshots, so that no connection waits for the actor."""
        with self._lock:
            self._closed = True
            transfers = list(self._transfers.values())
        for transfer in transfers:
            self.decided(transfer.wanted, False)
            if isinstance(transfer.file, SnapshotStream):
                transfer.file.close()

    def begins(self, handle: ReplyHandle, request: Request) -> LightFuture | None:
        """Prepare for the data of a request. Call this before the actor gets the request.

        Returns:
            The future for `decided`, or None if no data follows.
        """
        if not isinstance(request, SnapshotRequest) or not request.size:
            return None
        wanted = LightFuture()
        with self._lock:
            self._transfers[handle] = _Transfer(request, wanted)
            closed = self._closed
        if closed:
            self.decided(wanted, False)
        return wanted

    @staticmethod
    def decided(wanted: LightFuture, answer: bool) -> None:
        """Accept or refuse the data.

        Only the first call has an effect, since `close` may already have refused the data.
        """
        with contextlib.suppress(queue.Full):
            wanted.set(answer)

    def data(self, handle: ReplyHandle, data: SnapshotData | None) -> None:
        """Store the next data. None means that the connection ended too early."""
        transfer = self._transfers.get(handle)
        if transfer is None:
            return
        if data is None:
            self._remove(handle)
            self._count("snapshots cut off")
            return
        try:
            if transfer.file is None and not self._accept(handle, transfer):
                return
            if isinstance(transfer.file, SnapshotStream):
                transfer.file.write(data.chunk)
                transfer.heard = time.monotonic()
                if data.last:
                    with self._lock:
                        self._transfers.pop(handle, None)
                return
            with transfer.lock:
                if transfer.file is None or transfer.file.closed:
                    return  # This snapshot was dropped in favour of another one.
                transfer.heard = time.monotonic()
                transfer.file.write(data.chunk)
                transfer.unsynced += len(data.chunk)
                if transfer.unsynced >= SYNC_BYTES:
                    transfer.unsynced = 0
                    os.fsync(transfer.file.fileno())
                if data.last:
                    transfer.file.seek(0)
                    with self._lock:
                        self._transfers.pop(handle, None)
        except OSError as error:
            self._refuse(handle, transfer, f"the snapshot cannot be stored: {error}")
            return
        if data.last:
            self._tell(handle, transfer.request, transfer.file, "")

    def _accept(self, handle: ReplyHandle, transfer: _Transfer) -> bool:
        """Wait for the actor's decision, and open the file.

        Returns:
            False if the snapshot is not wanted or cannot be stored.
        """
        try:
            wanted = bool(transfer.wanted.get(timeout=DECISION_PATIENCE))
        except Exception:  # noqa: BLE001
            # The actor is stopping, or does not answer.
            wanted = False
        if not wanted:
            self._remove(handle)
            return False
        size, room = transfer.request.size, room_in(self._directory)
        streams = (
            size * 2 > room  # Installing needs space too. LMDB uses up to three times the size of records of a kilobyte.
            and transfer.request.snapshot_version != GO_SNAPSHOT
            and size < shutil.disk_usage(self._directory or tempfile.gettempdir()).total
        )
        if size > room and not streams:
            self._refuse(handle, transfer, f"it has {size} bytes, but the disk has space for {room}; {FREE_SPACE}")
            return False
        self._evict_silent()
        with self._lock:
            if sum(other.file is not None for other in self._transfers.values()) < MOST_INCOMING:
                transfer.heard = time.monotonic()
                if not streams:
                    # The file's reader closes it.
                    transfer.file = tempfile.TemporaryFile(dir=self._directory, prefix="snapshot-")  # noqa: SIM115
                    return True
                transfer.file = SnapshotStream(size)
        if transfer.file is not None:
            self._log.info(
                "installing a snapshot from %s (%d bytes) while it arrives: no disk space for a copy", transfer.request.header.id, size
            )
            self._tell(handle, transfer.request, cast(IO[bytes], transfer.file), "")
            return True
        self._refuse(handle, transfer, f"{MOST_INCOMING} other snapshots are arriving; the leader retries")
        return False

    def _evict_silent(self) -> None:
        """At the limit, drop the longest-idle snapshot if it has been idle for `SILENCE`."""
        with self._lock:
            stored = [(handle, transfer) for handle, transfer in self._transfers.items() if transfer.file is not None]
        if len(stored) < MOST_INCOMING:
            return
        handle, transfer = min(stored, key=lambda one: one[1].heard)
        if time.monotonic() - transfer.heard >= SILENCE:
            self._refuse(handle, transfer, "its data stopped, and another snapshot replaced it")

    def _refuse(self, handle: ReplyHandle, transfer: _Transfer, why: str) -> None:
        self._remove(handle, why)
        self._count("snapshots not kept")
        self._log.error("refused a snapshot from %s: %s", transfer.request.header.id, why)
        if not isinstance(transfer.file, SnapshotStream):  # For a stream, the state machine reports the error when it reads.
            self._tell(handle, transfer.request, None, why)

    def _remove(self, handle: ReplyHandle, why: str = "its connection ended") -> None:
        with self._lock:
            transfer = self._transfers.pop(handle, None)
        if transfer is not None and isinstance(transfer.file, SnapshotStream):
            transfer.file.cut(why)
        elif transfer is not None:
            with transfer.lock:
                if transfer.file is not None:
                    transfer.file.close()


class Outgoing:
    """Sends snapshots to followers.

    A snapshot has the form of coterie or that of go-cluster. The state machine chooses the form by what gossip knows about the follower. A
    follower that accepts only the other form refuses the first snapshot before it stores anything, and then gets the other form.

    Args:
        take: Asks the state machine for a snapshot. Returns None if there is no state machine yet.
        tell: Called with (peer, token, index, answer) at the end. The answer is None if the follower did not answer.
    """

    def __init__(
        self,
        name: str,
        log: RaftLog,
        take: Callable[[TakeSnapshot], LightFuture | None],
        tell: Callable[[str, SnapshotToken, int, Response | RpcError | None], object],
        notes: Log,
        tls: Tls | None,
        owner_only: bool = False,
    ) -> None:
        self._owner_only = owner_only
        self._name, self._log, self._take, self._tell, self._notes, self._tls = name, log, take, tell, notes, tls
        self._lock = threading.Lock()
        self._latest: dict[str, SnapshotToken] = {}  # This maps each peer to which we are sending a snapshot to its latest token.
        self._sockets: dict[str, socket.socket] = {}
        self._closed = False

    def close(self) -> None:
        with self._lock:
            self._closed = True
            sockets = list(self._sockets.values())
        for sock in sockets:
            hang_up(sock)

    def _opened(self, peer: str, sock: socket.socket) -> None:
        with self._lock:
            self._sockets[peer] = sock
            closed = self._closed
        if closed:
            raise ConnectionAbortedError("this server is stopping")

    @property
    def under_way(self) -> int:
        return len(self._latest)

    def send(self, request: SendSnapshot, header: Header) -> None:
        """Send a snapshot, or let one that is already under way answer this request."""
        with self._lock:
            busy = request.peer in self._latest
            self._latest[request.peer] = request.token
        if not busy:
            threading.Thread(target=self._run, args=(request, header), name=f"{self._name}/raft-snapshot", daemon=True).start()

    def _run(self, request: SendSnapshot, header: Header) -> None:
        peer, address = request.peer, request.address
        index, answer = 0, None
        try:
            index, answer = self._send(request, header, other_form=False)
            if isinstance(answer, RpcError) and answer.error.startswith(OTHER_FORM):
                self._notes.info("%s at %s needs snapshots in the other form", peer, address)
                index, answer = self._send(request, header, other_form=True)
            if isinstance(answer, RpcError):
                self._notes.warning("%s at %s refused a snapshot: %s", peer, address, answer.error)
        except (CoterieError, DialError, AddressError, OSError, TimeoutError) as error:
            self._notes.warning("could not send a snapshot to %s at %s: %s", peer, address, error)
        except Exception:  # noqa: BLE001
            # Even after a bug here, the follower must get another snapshot.
            self._notes.exception("could not send a snapshot to %s at %s", peer, address)
        with self._lock:
            token = self._latest.pop(peer)
            self._sockets.pop(peer, None)
        self._tell(peer, token, index, answer)

    def _send(self, request: SendSnapshot, header: Header, other_form: bool) -> tuple[int, Response | RpcError | None]:
        """Send one snapshot. Returns its last index and the follower's answer."""
        asked = self._take(TakeSnapshot(request.peer, other_form))
        if asked is None:
            return 0, None
        self._notes.info("creating a snapshot for %s", request.peer)
        taken: RaftSnapshot = asked.get(timeout=TAKE_PATIENCE)
        with taken.content:
            at, configuration = self._log.configuration_before(taken.index + 1)
            message = SnapshotRequest(
                header,
                request.token.term,
                taken.index,
                taken.term,
                encode_configuration(configuration),
                at,
                taken.size,
                tuple(server.address.encode() for server in configuration.voters()),
                GO_SNAPSHOT if taken.foreign else OWN_SNAPSHOT,
            )
            self._notes.info("sending %s a snapshot up to entry %d (%d bytes)", request.peer, taken.index, taken.size)
            opened = partial(self._opened, request.peer)
            return taken.index, send_snapshot(
                request.address, message, taken.content, tls=self._tls, opened=opened, node_id=request.peer, owner_only=self._owner_only
            )

"""The socket between a worker and one child.

No two children share one, so a kill in the middle of a message harms no other child. Both ends are the same program, so messages are pickled.
"""

from __future__ import annotations

import collections
import io
import pickle
import pkgutil
import selectors
import socket
import threading
from collections.abc import Callable
from typing import Any, Final

from coterie.actors.host_process import forks

SMALL: Final = 2048  # bytes of a message that fits into the socket's buffer, even on macOS and behind a few others
QUIETLY: Final = getattr(socket, "MSG_NOSIGNAL", 0)  # a server that embeds Python may not ignore SIGPIPE


class Channel:
    """Any thread may send, and one receives. An ended peer gets nothing.

    Args:
        path_in_peer: Returns the path that a module has at the other end, if that runs an earlier version.
    """

    def __init__(self, sock: socket.socket, path_in_peer: Callable[[str], str] | None = None) -> None:
        self._path_in_peer = path_in_peer
        sock.settimeout(None)  # the application may have called `socket.setdefaulttimeout`
        self._sock = sock
        self._lock = threading.RLock()  # a signal handler may log
        self._unsent: collections.deque[tuple[bytes, list[int]]] = collections.deque()  # with the sizes of the parts that are sent
        self._sending = False
        self._unread = bytearray()

    def send(self, message: object) -> None:
        """Send a message, and wait while the other end doesn't read.

        If a signal handler raises meanwhile, as for an alarm of the application, the next call sends the rest.
        """
        data = _framed(message, self._path_in_peer)
        with self._lock:
            self._unsent.append((data, []))
            while self._unsent and not self._sending:  # otherwise this call has interrupted another one
                try:
                    self._sending = True
                    self._write_all()
                finally:
                    self._sending = False

    def send_soon(self, message: object) -> None:
        """Send a message without waiting. Don't mix this with `send`."""
        data = _framed(message, self._path_in_peer)
        with self._lock:
            self._unsent.append((data, []))
            if len(self._unsent) > 1:
                return
            if len(data) <= SMALL:
                self._write_all()
                return
        try:
            forks.own_thread("coterie/child-writer", self._write_all).start()
        except RuntimeError:  # the system refused to create a thread
            self._write_all()

    def _write_all(self) -> None:
        while True:
            data, sent = self._unsent[0]
            try:
                while (offset := sum(sent)) < len(data):
                    # One call sends and counts, so no signal handler can run between the two.
                    sent.extend(map(self._sock.send, [memoryview(data)[offset:]], [QUIETLY]))
            except OSError as error:
                if isinstance(error, TimeoutError):  # the socket has no timeout, so a signal handler has raised it
                    raise
            with self._lock:
                self._unsent.popleft()
                if not self._unsent:
                    return

    def receive(self) -> Any:
        """Return the next message, or None when the other end has ended."""
        unread = self._unread
        while len(unread) < (end := 4 + int.from_bytes(unread[:4])):
            try:
                data = self._sock.recv(1 << 16)
            except OSError:
                return None
            if not data:
                return None
            unread += data
        frame = unread[4:end]
        del unread[:end]  # first, so that a frame that is no message costs only itself
        return pickle.loads(frame)

    def is_silent(self, seconds: float) -> bool:
        """Wait until `receive` has something to read. Returns True if it hasn't."""
        if self._unread:
            return False
        with selectors.DefaultSelector() as selector:
            selector.register(self._sock, selectors.EVENT_READ)
            return not selector.select(seconds)

    def adapt(self) -> None:
        """Cooperate with greenlets, if the process was patched since this was created."""
        with self._lock:
            if type(self._sock) is not socket.socket:
                self._sock, self._lock = socket.socket(fileno=self._sock.detach()), threading.RLock()
                self._sock.settimeout(None)

    def close(self) -> None:
        self._sock.close()


class _RenamingPickler(pickle.Pickler):
    """Names each class by the path that its module has in an earlier version."""

    def __init__(self, file: io.BytesIO, path_in_peer: Callable[[str], str]) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self._path_in_peer = path_in_peer

    def reducer_override(self, value: object) -> Any:
        if isinstance(value, type) and (path := self._path_in_peer(value.__module__)) != value.__module__:
            return pkgutil.resolve_name, (f"{path}:{value.__qualname__}",)
        return NotImplemented


def _framed(message: object, path_in_peer: Callable[[str], str] | None) -> bytes:
    if path_in_peer is None:
        data = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
    else:
        file = io.BytesIO()
        _RenamingPickler(file, path_in_peer).dump(message)
        data = file.getvalue()
    return len(data).to_bytes(4) + data

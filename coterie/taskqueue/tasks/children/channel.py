"""The socket between a worker and one child.

No two children share one, so a kill in the middle of a message harms no other child. Both ends are the same program, so messages are pickled.
"""

from __future__ import annotations

import collections
import pickle
import selectors
import socket
import threading
from typing import Any, Final

from coterie.actors.host_process import forks

SMALL: Final = 2048  # A message of up to this many bytes fits into the socket's buffer, even on macOS and behind a few other messages.
QUIETLY: Final = getattr(socket, "MSG_NOSIGNAL", 0)  # This flag prevents SIGPIPE, which a server that embeds Python may not ignore.


class Channel:
    """Any thread may send, and one receives. An ended peer gets nothing."""

    def __init__(self, sock: socket.socket) -> None:
        sock.settimeout(None)  # The application may have called `socket.setdefaulttimeout`.
        self._sock = sock
        self._lock = threading.RLock()  # The lock is reentrant, because a signal handler may log.
        # Each message is stored with the sizes of its parts that are already sent.
        self._unsent: collections.deque[tuple[bytes, list[int]]] = collections.deque()
        self._sending = False
        self._unread = bytearray()

    def send(self, message: object) -> None:
        """Send a message, and wait while the other end doesn't read.

        If a signal handler raises meanwhile, as for an alarm of the application, the next call sends the rest.
        """
        data = _framed(message)
        with self._lock:
            self._unsent.append((data, []))
            # If `_sending` is set, this call has interrupted another call, which sends the message.
            while self._unsent and not self._sending:
                try:
                    self._sending = True
                    self._write_all()
                finally:
                    self._sending = False

    def send_soon(self, message: object) -> None:
        """Send a message without waiting. Don't mix this with `send`."""
        data = _framed(message)
        with self._lock:
            self._unsent.append((data, []))
            if len(self._unsent) > 1:
                return
            if len(data) <= SMALL:
                self._write_all()
                return
        try:
            forks.own_thread("coterie/child-writer", self._write_all).start()
        except RuntimeError:  # The system refused to create a thread.
            self._write_all()

    def _write_all(self) -> None:
        while True:
            data, sent = self._unsent[0]
            try:
                while (offset := sum(sent)) < len(data):
                    # One call sends and counts, so no signal handler can run between the two.
                    sent.extend(map(self._sock.send, [memoryview(data)[offset:]], [QUIETLY], strict=False))
            except OSError as error:
                if isinstance(error, TimeoutError):  # The socket has no timeout, so a signal handler has raised this error.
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
        del unread[:end]  # The frame is removed first, so that an invalid frame doesn't block the later ones.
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


def _framed(message: object) -> bytes:
    data = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
    return len(data).to_bytes(4) + data

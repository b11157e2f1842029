"""A local TLS proxy for gRPC clients, which can verify a server only by DNS name.

We use the proxy if `tls_skip_verify` is on, and for nodes whose id is not a DNS name. gRPC connects to a Unix socket without TLS. For each
connection, two threads forward the bytes over our own TLS connection. Anyone who can open the socket can use our certificate, so the socket
is in a directory that only this user can open.
"""

from __future__ import annotations

import contextlib
import shutil
import socket
import tempfile
import threading
from pathlib import Path
from typing import Final

from coterie.transport.addresses import parse_address
from coterie.transport.errors import DialError, TlsError
from coterie.transport.limits import LOG, Complaints, Counters
from coterie.transport.listener import Listener
from coterie.transport.socket_paths import short_temporary_directory
from coterie.transport.stream import OutStream, dial, hang_up
from coterie.transport.tls import Tls
from coterie.transport.tls_stream import TlsReader, dial_node

READ_BYTES: Final = 64 << 10
DIAL_TIMEOUT: Final = 1.0


class TlsTunnel:
    """Forwards connections from a Unix socket to `address` (host:port) until `close`.

    `target` is the socket in gRPC's notation. Raises AddressError, OSError.
    """

    def __init__(self, address: str, tls: Tls, name: str, node_id: str = "") -> None:
        self._address, self._tls, self._name, self._node_id = parse_address(address), tls, name, node_id
        self._complain = Complaints(f"{name} to {address}", Counters())
        self._lock = threading.Lock()
        self._open: set[socket.socket] = set()
        self._closed = False
        self._directory = tempfile.mkdtemp(prefix="coterie-", dir=short_temporary_directory())
        path = str(Path(self._directory) / "grpc")
        self.target = f"unix:{path}"
        sock = socket.socket(socket.AF_UNIX)
        try:
            sock.bind(path)
            sock.listen()
        except OSError:
            sock.close()
            shutil.rmtree(self._directory, ignore_errors=True)
            raise
        self._listener = Listener(sock, self._adopt, f"{name}-tunnel", self._complain)

    def close(self) -> None:
        """End all connections. Does not wait for their threads."""
        self._listener.close()
        shutil.rmtree(self._directory, ignore_errors=True)
        with self._lock:
            self._closed = True
            sockets = list(self._open)
        for sock in sockets:
            hang_up(sock)

    def _adopt(self, near: socket.socket, peer: str) -> None:
        threading.Thread(target=self._carry, args=(near,), name=f"{self._name}-tunnel", daemon=True).start()

    def _note(self, sock: socket.socket) -> None:
        with self._lock:
            self._open.add(sock)
            if not self._closed:
                return
        raise DialError("this node is stopping")

    def _carry(self, near: socket.socket) -> None:
        sockets: list[socket.socket] = []  # including sockets that failed to connect

        def note(sock: socket.socket) -> None:
            sockets.append(sock)
            self._note(sock)

        try:
            note(near)
            far = dial(self._address, DIAL_TIMEOUT, note)
            out = OutStream(far, f"{self._name}-tunnel")
            reader = TlsReader(far, dial_node(far, self._tls, self._address.host, self._node_id, grpc=True), out)
            back = threading.Thread(target=self._return, args=(reader, near), name=f"{self._name}-tunnel", daemon=True)
            back.start()
            with contextlib.suppress(OSError):
                while (data := near.recv(READ_BYTES)) and out.send(data):
                    pass
            out.close()
            back.join()
        except TlsError as error:
            self._complain.tls(error, self._address)
        except OSError as error:  # gRPC reports the failed connection to its caller
            LOG.debug("%s: %s", self._name, error)
        finally:
            with self._lock:
                self._open.difference_update(sockets)
            for sock in sockets:
                sock.close()

    def _return(self, reader: TlsReader, near: socket.socket) -> None:
        try:
            while data := reader.recv(READ_BYTES):
                near.sendall(data)
        except TlsError as error:
            self._complain.tls(error, self._address)
        except OSError as error:  # one of the sides closed the connection
            LOG.debug("%s: %s", self._name, error)
        finally:
            hang_up(near)

"""Tells whether a TCP connection comes from another user of this machine.

TCP carries no credentials, so this looks up the caller's socket: in /proc on Linux, and with `lsof` elsewhere.
That takes milliseconds, and suits only a node for development.
"""

from __future__ import annotations

import functools
import ipaddress
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from coterie.transport.addresses import format_address, is_loopback, plain_ip

TABLES: Final = ("/proc/net/tcp", "/proc/net/tcp6")
LSOF_TIMEOUT: Final = 10.0  # seconds

# (the caller's IP address, its port, the port that it has called) -> the users that hold such a socket
Lookup = Callable[[str, int, int], Iterator[int]]


def users_in_proc(ip: str, port: int, called: int) -> Iterator[int]:
    """Yield the user of each open socket that connects `ip` and `port` with `called`."""
    for table in filter(Path.exists, map(Path, TABLES)):
        for line in table.read_text().splitlines()[1:]:
            _, local, remote, _, _, _, _, user, _, inode, *_ = line.split()
            # A socket that its process has closed has no inode, and may show the user 0.
            if inode != "0" and (int(local[-4:], 16), int(remote[-4:], 16)) == (port, called) and _ip(local[:-5]) == ip:
                yield int(user)


def _ip(text: str) -> str:
    """Decode an address of /proc, whose 32-bit words have the machine's byte order."""
    packed = b"".join(int(text[at : at + 8], 16).to_bytes(4, sys.byteorder) for at in range(0, len(text), 8))
    address = ipaddress.ip_address(packed)
    return str(getattr(address, "ipv4_mapped", None) or address)


def users_by_lsof(ip: str, port: int, called: int) -> Iterator[int]:
    """Like `users_in_proc`. Unless root runs it, `lsof` shows only our own sockets."""
    program = shutil.which("lsof") or "/usr/sbin/lsof"
    command = [program, "-nPw", f"-iTCP:{port}", "-Fun"]
    lines = subprocess.run(command, check=False, capture_output=True, text=True, timeout=LSOF_TIMEOUT).stdout
    user = -1
    for line in lines.splitlines():
        if line.startswith("u"):
            user = int(line[1:])
        elif line.startswith(f"n{format_address(ip, port)}->") and line.endswith(f":{called}"):
            yield user


@functools.cache
def lookup() -> Lookup | None:
    """Return a lookup that finds a connection of this process, or None if none does."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        for each in (users_in_proc, users_by_lsof):
            try:
                if os.geteuid() in each("127.0.0.1", client.getsockname()[1], server.getsockname()[1]):
                    return each
            except OSError, ValueError, subprocess.SubprocessError:
                continue
    return None


def is_other_user(ip: str, port: int, called: int) -> bool:
    """Return whether a caller is a local user other than ours and root.

    A caller on loopback whose socket is gone counts as one, since it may have sent its request and closed the socket.
    Returns False if this system can't tell users apart.
    """
    if (find := lookup()) is None:
        return False
    ip = plain_ip(ip)
    try:
        # The kernel lists its sockets in pieces, and may skip one while others come and go.
        users = set(find(ip, port, called)) or set(find(ip, port, called))
    except OSError, ValueError, subprocess.SubprocessError:
        return True
    return not users <= {0, os.geteuid()} if users else is_loopback(ip)


def is_of_owner(sock: socket.socket) -> bool:
    """Return whether an accepted socket does not come from another local user."""
    try:
        ip, port, *_ = sock.getpeername()
        return not is_other_user(ip, port, sock.getsockname()[1])
    except OSError:  # the caller has reset the connection
        return False

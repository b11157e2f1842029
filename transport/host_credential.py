"""The credential that one host makes at each start, and its file.

The node keeps the credential in memory, and nothing stored depends on it. Processes of the node's user get it over the local socket.
The file is for root, and for a node in a thread, which has no socket. The node locks the file, so a killed node's file counts as absent.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import attrs

CREDENTIAL_FILE: Final = "credential.json"
MAX_BYTES: Final = 4096


@attrs.define(frozen=True)
class HostCredential:
    """All that a process needs to use the node of one host.

    Attributes:
        secret: Gives the certificates and the gossip key, as `Config.secret` does.
        token: Has the role `admin`.
        hosts: The node's `Config.hosts`.
    """

    secret: str = attrs.field(repr=False)
    token: str = attrs.field(repr=False)
    hosts: str


@attrs.define(frozen=True)
class RunningHost:
    """The content of the file: the credential of a node, and its addresses."""

    credential: HostCredential
    addresses: dict[str, str]


class CredentialFile:
    """The node's side of the file."""

    def __init__(self, directory: Path, credential: HostCredential) -> None:
        self._path = directory / CREDENTIAL_FILE
        self._credential = credential
        self._descriptor: int | None = None  # This descriptor holds the lock, once the file is written.

    def write(self, addresses: Mapping[str, str]) -> None:
        """Write the file, unless it is written already or the disk refuses."""
        if self._descriptor is not None:
            return
        content = json.dumps({**attrs.asdict(self._credential), "addresses": dict(addresses)}).encode() + b"\n"
        temporary = self._path.with_name(f"{CREDENTIAL_FILE}.tmp")
        with contextlib.suppress(OSError), contextlib.ExitStack() as undo:  # A node must start on a full disk.
            temporary.unlink(missing_ok=True)
            descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            undo.callback(temporary.unlink)
            undo.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            if os.write(descriptor, content) == len(content):
                temporary.replace(self._path)
                undo.pop_all()
                self._descriptor = descriptor

    def close(self) -> None:
        """Delete the file."""
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is None:
            return
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(descriptor), self._path.lstat()):  # Another node may have a new directory at this path.
                self._path.unlink()
        os.close(descriptor)


def read_credential(directory: Path) -> RunningHost | None:
    """Return the credential of the node that runs in a data directory, if it has one.

    Root reads the directories of other users, so this follows no link and waits for no pipe.

    Raises:
        PermissionError: This user may not read the directory or the file.
    """
    try:
        descriptor = os.open(directory / CREDENTIAL_FILE, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except PermissionError:
        raise
    except OSError:
        return None
    try:
        if not _is_locked(descriptor):
            return None
        found = json.loads(os.read(descriptor, MAX_BYTES))
        return RunningHost(HostCredential(found["secret"], found["token"], found["hosts"]), dict(found["addresses"]))
    except OSError, ValueError, KeyError, TypeError:
        return None
    finally:
        os.close(descriptor)


def _is_locked(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False

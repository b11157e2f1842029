"""Chooses an id for a node without `node_id`, and keeps it in its directory.

The processes of a service need the id before their node runs, and several of them may start at once. The first one writes the file
`node-id`. Once the node has written `node.json`, that file decides.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import re
import secrets
import socket
from pathlib import Path
from typing import Final

import attrs

from coterie.actors.config import Config
from coterie.actors.disk import reservation
from coterie.actors.disk.os_errors import storage_errors
from coterie.actors.disk.owners import refuse_shared
from coterie.actors.disk.platform_files import names_in
from coterie.actors.runtime import presence

ID_FILE: Final = "node-id"
# A new node may find these names in its directory.
HARMLESS: Final = frozenset({"LOCK", ID_FILE, "node.json.tmp", presence.FOLDER, reservation.FILE})
HOST_PART: Final = 40  # An id contains at most this many characters of the machine's name.

_CHOSEN: Final = re.compile(r"[a-z0-9][a-z0-9-]*-[0-9a-f]{8}\n")


def with_node_id(config: Config) -> Config:
    """Return `config` with a `node_id`: its own, that of its directory, or a new one.

    Raises:
        StorageError: The data directory can't be used.
    """
    if config.node_id:
        return config
    if not config.data_dir:
        return attrs.evolve(config, node_id=_new_id())
    directory = Path(config.data_dir)
    with storage_errors(directory):
        return attrs.evolve(config, node_id=stored_id(directory) or _choose(directory))


def _new_id() -> str:
    """Return the machine's name with a random suffix, as a valid DNS label.

    The suffix makes an emptied directory a new node, so the quorum never takes it for the server that had the data.
    """
    host = re.sub(r"[^a-z0-9]+", "-", socket.gethostname().partition(".")[0].lower())[:HOST_PART].strip("-")
    return f"{host or 'node'}-{secrets.token_hex(4)}"


def stored_id(directory: Path) -> str:
    """Return the id in `node.json`, or "". The node reports a damaged file."""
    with contextlib.suppress(FileNotFoundError, ValueError, KeyError, TypeError):
        found = json.loads((directory / "node.json").read_bytes())["node_id"]
        return found if isinstance(found, str) else ""
    return ""


def _choose(directory: Path) -> str:
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not directory.is_mount():  # For a shared mount point, the node only warns.
        refuse_shared(directory)  # The check must come before this user's file can lock the owner out.
    present = names_in(directory)
    if ID_FILE not in present and present - HARMLESS:
        # No file is written, because the node refuses such a directory and promises that nothing was changed.
        return stored_id(directory) or _new_id()
    file = os.open(directory / ID_FILE, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(file, fcntl.LOCK_EX)
        try:
            text = os.pread(file, 256, 0).decode("ascii", "replace")
            if not _CHOSEN.fullmatch(text):  # The file is new, or a crash has cut it short before any node used the id.
                text = f"{_new_id()}\n"
                os.ftruncate(file, 0)
                os.pwrite(file, text.encode(), 0)
            return text.strip()
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # Closing would not unlock the file if a forked child has a copy of the descriptor.
    finally:
        os.close(file)

"""Writes the cache to the data directory at a clean stop, and takes it back.

Only a sole voter does that: in a larger quorum, another node leads while this one is down. `cache.file` has the rules and the format.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Final

from coterie.actors.disk.data_dir import CACHE_FILE, DataDir, refuse_lost, room_in
from coterie.actors.disk.flush import flush, sync_directory
from coterie.actors.errors import StorageError
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.actors.raft.log import RaftLog
from coterie.actors.runtime import clock
from coterie.mesh.cache import file as cache_file
from coterie.mesh.cache.core import Keeper
from coterie.mesh.cache.file import Moment, Position
from coterie.proto.raft_messages import VOTER
from coterie.transport.logs import Log

BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


class SavedCache:
    """The file of one run of a node. Create it before Raft changes the log.

    No method raises OSError, because a node can start and stop without its cache.
    """

    def __init__(self, directory: DataDir, log: RaftLog, notes: Log) -> None:
        self._directory = directory
        self._path = directory.path.absolute() / CACHE_FILE
        self._notes = notes
        self._at_start = self._position(log)

    def _position(self, log: RaftLog) -> Position | None:
        """Return where the log ends, or None unless this node is the only voter."""
        identity = self._directory.identity
        voters = [server.id for server in log.configuration()[1].servers if server.suffrage == VOTER]
        if voters != [identity.node_id]:
            return None
        return Position(identity.incarnation_id, log.hard_state().term, log.last_index)

    def load(self, keeper: Keeper) -> None:
        """Delete the file, and give its entries to a keeper that has not served yet."""
        try:
            with os.fdopen(os.open(self._path, os.O_RDONLY | os.O_NOFOLLOW), "rb") as file:
                # The file is deleted first, so that a node that runs out of memory here doesn't do so at each start.
                self._path.unlink()
                sync_directory(self._path.parent)
                problem = "this node is not the only voter"
                if self._at_start is not None:
                    problem = cache_file.load(keeper, file.read, self._at_start, _moment())
        except FileNotFoundError:
            return
        except OSError as error:
            problem = str(error)
        if problem:
            self._notes.warning("the cache begins with only %d of its saved keys: %s", keeper.status().keys, problem)
        else:
            self._notes.info("the cache begins with its %d saved keys", keeper.status().keys)

    def save(self, keeper: Keeper) -> None:
        """Move a stopped keeper's entries into the file. The log must be closed."""
        if keeper.idle:
            return
        try:
            refuse_lost(self._directory.path)
            # The log is opened again, to see it as the next start will.
            with closing(LmdbLog.open(self._directory.raft_path, self._directory.identity)) as log:
                position = self._position(log)
            if position is not None and keeper.can_save(position.term):
                self._write(cache_file.save(keeper, position, _moment()))
        except (OSError, StorageError) as error:
            self._notes.warning("the cache was not saved, or only in part: %s", error)

    def _write(self, pieces: Iterable[bytes]) -> None:
        self._path.unlink(missing_ok=True)
        room = room_in(self._path.parent)  # The file's size is limited, because the next start must be able to write to the log.
        with os.fdopen(os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            for piece in pieces:
                if len(piece) > room:
                    self._notes.warning("the disk has no room for the whole cache, so its oldest keys are lost; free some space")
                    break
                room -= file.write(piece)
            file.flush()
            flush(file.fileno())
        sync_directory(self._path.parent)


def _moment() -> Moment:
    try:
        boot = BOOT_ID.read_text().strip()
    except OSError:  # Only Linux has a boot id.
        boot = ""
    return Moment(clock.now(), boot, time.time())

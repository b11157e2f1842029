"""Builds a new data directory from a damaged one, which it only reads.

Damaged pages can crash LMDB, so this runs as a child process: `python -m … DIRECTORY BUFFER TARGET`. It prints one JSON object.
"""

from __future__ import annotations

import glob
import json
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.data_dir import NODE_FILE, read_node
from coterie.actors.disk.lmdb_env import DATA_FILE, Identity
from coterie.actors.errors import DiskFull, StorageError
from coterie.actors.maintenance.salvage.fence import fence
from coterie.actors.maintenance.salvage.log import OldLog
from coterie.actors.maintenance.salvage.losses import Loss, Unsalvageable
from coterie.actors.maintenance.salvage.records import OldBuffer, copy_records
from coterie.actors.maintenance.salvage.shared import copy_shared_state


class HasPeers(StorageError):
    """The node is not the only voter of its cluster."""


def build(directory: Path, buffer_path: Path, target: Path) -> list[Loss]:
    """Fill the empty directory `target`. Raises Unsalvageable or HasPeers."""
    identity, _ = read_node(directory)
    with closing(OldLog(directory / "raft", identity)) as log:
        if log.voters != [identity.node_id]:
            raise HasPeers(", ".join(log.voters))
        with _unless_log_suffices(log), closing(_find_buffer(buffer_path, identity, log.first)) as old:
            log.is_whole &= old.applied[0] <= log.last  # an interrupted run may have replaced only the buffer
            log.write(target / "raft", old.applied)
            losses = copy_records(old, log, target / "buffer", identity)
            with (
                closing(LmdbBuffer.open(target / "buffer", identity)) as buffer,
                closing(LmdbBuffer.open(target / "scratch", identity)) as scratch,
            ):
                losses += copy_shared_state(old, log, buffer, scratch.new_storage())
    shutil.rmtree(target / "scratch")
    shutil.copyfile(directory / NODE_FILE, target / NODE_FILE)
    return losses


@contextmanager
def _unless_log_suffices(log: OldLog) -> Iterator[None]:
    try:
        yield
    except Unsalvageable as error:
        if log.first == 1 and log.is_whole:
            raise Unsalvageable(f"{error}. Its log is complete, so first start the node, which rebuilds a damaged buffer") from error
        raise


def _find_buffer(path: Path, identity: Identity, first_entry: int) -> OldBuffer:
    """Open the buffer that the log continues. 0.5.0 may have moved it aside."""
    for each in (path, *sorted(path.parent.glob(f"{glob.escape(path.name)}.damaged-*"), reverse=True)):
        if (each / DATA_FILE).exists():
            old = OldBuffer(each, identity)
            if old.applied[0] >= first_entry - 1:
                return old
            old.close()
    raise Unsalvageable(f"{path} has no buffer that the log continues (if the node has a repl_buffer_dir, add --repl-buffer-dir)")


def main(arguments: Sequence[str]) -> None:
    directory, buffer_path, target = map(Path, arguments)
    answer: dict[str, object]
    try:
        answer = {"losses": build(directory, buffer_path, target)}
        fence(target)
    except HasPeers as error:
        answer = {"voters": str(error)}
    except Unsalvageable as error:
        answer = {"unsalvageable": str(error)}
    except (DiskFull, StorageError, OSError) as error:
        answer = {"failed": str(error)}
    json.dump(answer, sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1:])

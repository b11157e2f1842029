"""Builds a new data directory from a damaged one, which it only reads.

Damaged pages can crash LMDB, so this runs as a child process: `python -m … DIRECTORY BUFFER TARGET [--quorum-lost]`.
It prints one JSON object.
"""

from __future__ import annotations

import glob
import json
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from coterie.actors.buffer.format import unpack_batch
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.data_dir import NODE_FILE, read_node
from coterie.actors.disk.lmdb_format import DATA_FILE, Identity
from coterie.actors.errors import DiskFull, StorageError
from coterie.actors.raft.log_format import KEY_DOUBT
from coterie.node.maintenance.salvage.fence import fence
from coterie.node.maintenance.salvage.log import OldLog
from coterie.node.maintenance.salvage.losses import Loss, Unsalvageable
from coterie.node.maintenance.salvage.records import OldBuffer, copy_records
from coterie.node.maintenance.salvage.shared import copy_shared_state
from coterie.node.maintenance.stopped import stopped_node


class HasPeers(StorageError):
    """The node is not the only voter of its cluster."""


def build(directory: Path, buffer_path: Path, target: Path, quorum_lost: bool = False) -> list[Loss]:
    """Fill the empty directory `target`.

    Raises:
        Unsalvageable: The files lack something that no other data can replace.
        HasPeers: Other voters could repair the node, unless `quorum_lost` says that they can't.
    """
    identity, _ = read_node(directory)
    with closing(OldLog(directory / "raft", identity)) as log:
        has_peers = log.voters != [identity.node_id]
        if has_peers and not quorum_lost:
            raise HasPeers(", ".join(log.voters))
        with _unless_log_suffices(log), closing(_find_buffer(buffer_path, identity, log.first)) as old:
            if has_peers and _was_catching_up(log, old):
                raise Unsalvageable("the node was still catching up with its leader, so its files don't fit together. Recover another node")
            log.is_whole &= old.applied[0] <= log.last  # An interrupted salvage may have replaced only the buffer.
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


def _was_catching_up(log: OldLog, old: OldBuffer) -> bool:
    """Return whether a follower has lost entries, or has data that its log lacks."""
    index, term = old.applied
    has_other_history = any(entry.index == index and entry.term != term for entry in log.entries())
    has_later_records = any(unpack_batch("", 0, body).index > index for _, body in old.rows("batches"))
    return KEY_DOUBT in log.meta or has_other_history or has_later_records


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
    directory, buffer_path, target = map(Path, arguments[:3])
    answer: dict[str, object]
    try:
        losses = build(directory, buffer_path, target, "--quorum-lost" in arguments[3:])
        # The log is described before the fence, so that an operator can compare it with other logs.
        with stopped_node(target, None) as node:
            answer = {"losses": losses, "log": (node.first, *node.last, node.applied[0])}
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

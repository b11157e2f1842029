"""Measures the disk and the memory of remembered ids. `python -m benchmarks.remembered_ids`.

It fills the tables of one shared state, and commits them to a node's files as a node does. It needs Linux.
"""

from __future__ import annotations

import argparse
import re
import tempfile
import time
from contextlib import closing
from pathlib import Path

from coterie.actors.buffer.contract import BufferWrite, NewState, StateHead
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.commands.sessions import StateSessions
from coterie.actors.disk.data_dir import DataDir
from coterie.proto.call_digests import ID_LIFETIME, call_digest
from coterie.proto.command import STATE_TOPIC
from coterie.proto.command_state import chunk_blocks
from coterie.state.codec import encode
from coterie.state.limits import SetLimits
from coterie.state.remembered_ids import Remembered
from coterie.state.state import SharedState
from coterie.state.tables import text_key

PER_COMMIT = 5000
MIB = 1 << 20


def own_memory() -> int:
    """Return this process's bytes, without the pages of files, which the system can drop."""
    return 1024 * int(re.findall(r"RssAnon:\s*(\d+)", Path("/proc/self/status").read_text())[0])


def fill(buffer: LmdbBuffer, count: int, path: Path) -> None:
    state = SharedState()
    state.apply(1, *encode(SetLimits()))
    storage = buffer.new_storage()
    ids = state.actors.receipts.remembered
    until = int(time.time() * 1000) + ID_LIFETIME
    before = own_memory()
    for first in range(0, count, PER_COMMIT):
        for number in range(first, first + PER_COMMIT):
            key = text_key("cart", f"order-{number}")
            ids.remember(key, Remembered(until + number, call_digest(key), (1000, 0, 0, 0)))
        chunks, changes = state.begin_commit()
        blocks = [*StateSessions().blocks(), *chunk_blocks(chunks)]
        head = StateHead(len(ids), len(ids), len(blocks), sum(map(len, blocks)))
        storage.release()
        buffer.write(BufferWrite(states={STATE_TOPIC: NewState(head, blocks, storage, list(changes))}))
        state.end_commit(storage)
        if len(ids) % max(PER_COMMIT, count // 4) == 0:
            disk = sum(512 * file.stat().st_blocks for file in path.iterdir())
            print(f"{len(ids):>10,} ids: {disk / MIB:5.0f} MiB of disk, {(own_memory() - before) / MIB:3.0f} MiB more memory", flush=True)
    assert ids.get(text_key("cart", "order-0"), until - 1) is not None
    storage.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ids", type=int, default=1_000_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, closing(DataDir.open(Path(folder), "n1")) as directory:
        path = Path(folder) / "buffer"
        with closing(LmdbBuffer.open(path, directory.identity)) as buffer:
            fill(buffer, options.ids, path)


if __name__ == "__main__":
    main()

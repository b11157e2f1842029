"""Measures the processor time to create and to install a snapshot.

The same records are stored in batches of one, as single publishes leave them, and in batches of 256, which is the baseline.
Run it with `python -m benchmarks.snapshots`.
"""

from __future__ import annotations

import argparse
import contextlib
import tempfile
import time
from pathlib import Path

from coterie.actors.buffer.contract import BufferWrite, StoredBatch
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.snapshots import check, dump, restore
from coterie.actors.disk.lmdb_format import Identity
from coterie.proto.record_batch import encode_batch


def measure(records: int, size: int, per_batch: int) -> tuple[int, float, float]:
    """Return the bytes of the snapshot, and the seconds to create it and to install it."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        sender, receiver = (
            stack.enter_context(contextlib.closing(LmdbBuffer.open(directory / name, Identity(name, "a" * 32)))) for name in ("n1", "n2")
        )
        data = encode_batch("orders", int(time.time() * 1000), [bytes(size)] * per_batch).data
        batches = (StoredBatch("orders", 1 + number * per_batch, per_batch, number + 1, data) for number in range(records // per_batch))
        sender.write(BufferWrite(batches=list(batches), applied=(records, 1)))
        file = stack.enter_context(tempfile.TemporaryFile(dir=directory))
        began = time.process_time()
        dump(sender, file)
        created, length = time.process_time(), file.tell()
        file.seek(0)
        restore(receiver, file, check(file, receiver), b"mark")
        installed = time.process_time()
        assert receiver.state("orders") == sender.state("orders")
        return length, created - began, installed - created


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.snapshots", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--records", type=int, default=153_600, help="(%(default)s)")
    parser.add_argument("--size", type=int, default=100, help="bytes in a record (%(default)s)")
    given = parser.parse_args()
    for per_batch in (1, 256):
        length, created, installed = measure(given.records, given.size, per_batch)
        print(f"batches of {per_batch:>3}: {length / 1e6:.1f} MB, created in {created:.3f} s, installed in {installed:.3f} s")


if __name__ == "__main__":
    main()

"""Hides rows, or brings back earlier ones, as damage in an LMDB page does."""

import mmap
import struct

from coterie.actors.buffer.lmdb_buffer import LAYOUT
from coterie.actors.disk.lmdb_opening import READ_ONLY, open_engine

LEAF = 2
HEADER = 16
COPY = 8  # bytes of the value of a copied key
ROOT = 8  # bytes of the page number that ends the head of a table


def hide(buffer_path, prefix, text=b""):
    """Take the rows with this prefix and text off their pages' lists."""
    file = buffer_path / "data.mdb"
    data = bytearray(file.read_bytes())
    hidden = 0
    for page in range(0, len(data), mmap.PAGESIZE):
        number, flags, lower = struct.unpack_from("<Q2xHH", data, page)
        if flags != LEAF or number * mmap.PAGESIZE != page:
            continue
        kept = []
        for offset in struct.unpack_from(f"<{(lower - HEADER) // 2}H", data, page + HEADER):
            size, key_size = struct.unpack_from("<I2xH", data, page + offset)
            row = data[page + offset + 8 :][: key_size + size]
            if size > COPY and row.startswith(prefix) and text in row:
                hidden += 1
            else:
                kept.append(offset)
        struct.pack_into("<H", data, page + 12, HEADER + 2 * len(kept))
        struct.pack_into(f"<{len(kept)}H", data, page + HEADER, *kept)
    assert hidden
    file.write_bytes(data)


def revive(buffer_path, table, write):
    """Call `write`, and then point a table at the root page that it had before."""
    _, before = _head_of(buffer_path, table)
    write()
    name, after = _head_of(buffer_path, table)
    assert before != after
    file = buffer_path / "data.mdb"
    file.write_bytes(file.read_bytes().replace(name + after, name + after[:-ROOT] + before[-ROOT:]))


def zero_root(buffer_path, table):
    _, head = _head_of(buffer_path, table)
    with (buffer_path / "data.mdb").open("r+b") as file:
        file.seek(struct.unpack("Q", head[-ROOT:])[0] * mmap.PAGESIZE)
        file.write(bytes(mmap.PAGESIZE))


def _head_of(buffer_path, table):
    with open_engine(buffer_path, LAYOUT, 0, **READ_ONLY) as engine, engine.begin() as transaction:
        return table.encode(), transaction.get(table.encode())

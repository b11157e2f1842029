"""Hides rows as a damaged header of an LMDB page does."""

import mmap
import struct

LEAF = 2
HEADER = 16
CHECKSUM = 4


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
            if size > CHECKSUM and row.startswith(prefix) and text in row:
                hidden += 1
            else:
                kept.append(offset)
        struct.pack_into("<H", data, page + 12, HEADER + 2 * len(kept))
        struct.pack_into(f"<{len(kept)}H", data, page + HEADER, *kept)
    assert hidden
    file.write_bytes(data)

"""Lists the page headers and pointers of an LMDB file, and chooses bits in them.

It shares no code with the product's checks of pages, so that a mistake in those can't hide itself.
"""

from __future__ import annotations

import random
import struct
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests.chaos.damage.files import PAGE, STORES, Harm

HEADER = 16  # bytes of a page's header
NODE = 8  # bytes of a row's header
RECORD = 48  # bytes that describe a table. The last eight are the number of its root page
RECORDS_AT = 40  # in a meta page, for the free list and then for the table of tables
TRANSACTION_AT = 144
EMPTY = (1 << 64) - 1
BRANCH = 1
OVERFLOW, TABLE = 1, 2  # flags of a row
WHOLE = ""  # stands for the table of a place on which all tables depend
POINTERS = ("branch pointer", "overflow pointer", "root")


class Place(NamedTuple):
    """Some bytes of a file, through which LMDB reaches the keys from `low` to `high`."""

    kind: str
    store: str
    table: str
    offset: int
    size: int
    low: bytes = b""
    high: bytes = b"\xff"


class Places:
    """The places of a data directory that its latest transactions use."""

    def __init__(self, directory: Path) -> None:
        self.files = {store: (directory / store / "data.mdb").read_bytes() for store in STORES}
        self._by_kind: dict[str, dict[tuple[str, str], list[Place]]] = defaultdict(lambda: defaultdict(list))
        for store, data in self.files.items():
            meta = max(0, PAGE, key=lambda start: struct.unpack_from("Q", data, start + TRANSACTION_AT))
            for record in (meta + RECORDS_AT, meta + RECORDS_AT + RECORD):
                for place in self._table(store, WHOLE, record):
                    self._by_kind[place.kind][store, place.table].append(place)

    def choose(self, rng: random.Random) -> tuple[Place, Harm]:
        """Choose a bit. Each kind of place is as likely as the others, and small tables get their share."""
        tables = list(self._by_kind[rng.choice(sorted(self._by_kind))].values())
        place = rng.choice(rng.choices(tables, weights=[len(each) ** 0.5 for each in tables])[0])
        bits = 8 * place.size
        if place.kind in POINTERS and rng.random() < 0.9:  # a higher bit leads out of the file, which is always noticed
            bits = (len(self.files[place.store]) // PAGE).bit_length()
        byte, bit = divmod(rng.randrange(bits), 8)
        return place, Harm(f"flipped bit in a {place.kind}", place.store, place.offset + byte, bit)

    def _table(self, store: str, table: str, record: int) -> Iterator[Place]:
        (root,) = struct.unpack_from("Q", self.files[store], record + RECORD - 8)
        yield Place("table's record", store, table, record, RECORD - 8)
        yield Place("root", store, table, record + RECORD - 8, 8)
        if root != EMPTY:
            yield from self._page(Place("page header", store, table, root * PAGE, HEADER))

    def _page(self, page: Place) -> Iterator[Place]:
        def part(kind: str, offset: int, size: int) -> Place:
            return page._replace(kind=kind, offset=offset, size=size)

        data = self.files[page.store]
        kind, end = struct.unpack_from("HH", data, page.offset + 10)
        slots = range(page.offset + HEADER, page.offset + end, 2)
        nodes = [page.offset + struct.unpack_from("H", data, slot)[0] for slot in slots]
        keys = [data[node + NODE : node + NODE + struct.unpack_from("H", data, node + 6)[0]] for node in nodes]
        yield page
        for slot, node, key, next_key in zip(slots, nodes, keys, [*keys[1:], page.high], strict=True):
            number, flags = struct.unpack_from("IH", data, node)
            value = node + NODE + len(key)
            yield part("slot", slot, 2)
            yield part("node header", node, NODE)
            if kind == BRANCH:
                child = page._replace(offset=number * PAGE, low=page.low if node == nodes[0] else key, high=next_key)
                yield child._replace(kind="branch pointer", offset=node, size=6)
                yield from self._page(child)
            elif flags == OVERFLOW:
                yield part("overflow pointer", value, 8)
                yield part("page header", struct.unpack_from("Q", data, value)[0] * PAGE, HEADER)
            elif flags == TABLE:
                yield from self._table(page.store, key.decode(), value)

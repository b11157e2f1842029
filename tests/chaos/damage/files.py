"""Damages the files of a data directory, and tells whether that matters.

The judgement uses LMDB alone, so that it is independent of `coterie check`. It runs in a child process, because LMDB may crash.
"""

from __future__ import annotations

import hashlib
import random
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import lmdb

PAGE = 4096
STORES = ("buffer", "raft")
AIMED = "flipped bit at a ledger"
KINDS = ("flipped bit", "flipped bit", "flipped bit in a header", "zeroed page", "zeroed page", "cut file", AIMED, AIMED)
HEADER = 32  # bytes that include LMDB's flags and its first pointers


class Harm(NamedTuple):
    kind: str
    store: str
    offset: int
    bit: int

    def __str__(self) -> str:
        return f"{self.kind} at {self.offset} of {self.store}"

    def apply(self, directory: Path) -> None:
        with (directory / self.store / "data.mdb").open("r+b") as file:
            file.seek(self.offset)
            if self.kind == "cut file":
                file.truncate()
            elif self.kind == "zeroed page":
                file.write(bytes(PAGE))
            else:
                changed = file.read(1)[0] ^ (1 << self.bit)
                file.seek(self.offset)
                file.write(bytes([changed]))


def choose(directory: Path, rng: random.Random) -> Harm:
    """Choose a harm for a page that has ever been written."""
    kind = rng.choice(KINDS)
    if kind == AIMED:  # few pages have its rows, and fewer its head, its state and its owners
        pattern = rng.choice((rb"(?<=of )ledger-\d", rb"srequest \d", rb"(?<!of )ledger-\d"))
        found = rng.choice(list(re.finditer(pattern, (directory / "buffer" / "data.mdb").read_bytes())))
        return Harm(kind, "buffer", found.start() + rng.randrange(-32, 16), rng.randrange(8))
    store = rng.choices(STORES, weights=(4, 1))[0]
    data = (directory / store / "data.mdb").read_bytes()
    page = rng.choice([start for start in range(0, len(data), PAGE) if any(data[start : start + PAGE])])
    within = {"zeroed page": 1, "flipped bit in a header": HEADER}.get(kind, PAGE)
    return Harm(kind, store, page + rng.randrange(within), rng.randrange(8))


def fingerprint(directory: Path) -> str:
    """Return a digest of all rows, or "" if LMDB fails. This writes to the files."""
    return subprocess.run([sys.executable, "-P", __file__, directory], capture_output=True, text=True, check=False, timeout=120).stdout


def _rows_digest(path: Path) -> str:
    """Read each row by a scan and by its key. Then rewrite all, and read them again."""
    digest = hashlib.sha256()
    with lmdb.open(str(path), max_dbs=32, map_size=1 << 30, sync=False) as environment:
        with environment.begin() as transaction:
            names = [name for name, _ in transaction.cursor()]
        for name in 2 * names:
            with environment.begin(environment.open_db(name, create=False), write=True) as transaction:
                for key, value in list(transaction.cursor()):
                    digest.update(b"%s %s %d %s" % (name, key, transaction.pop(key) == value, value))
                    transaction.put(key, value)
    return digest.hexdigest()


if __name__ == "__main__":
    print(*[_rows_digest(Path(sys.argv[1], store)) for store in STORES])

"""Reading files to which other processes append."""

from __future__ import annotations

from pathlib import Path


def complete_lines(path: Path) -> list[str]:
    """Return the lines so far. A reader can see a part of a single `write`, so an unfinished line is left out."""
    if not path.exists():
        return []
    return [line.decode() for line in path.read_bytes().split(b"\n")[:-1]]

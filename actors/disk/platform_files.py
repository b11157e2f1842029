"""Tells the files that platforms and tools put into a new volume from data.

A node never reads, changes or deletes them. None of its own names begins with a dot.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

# ext4, Synology and Windows create these names. Most other such names begin with a dot: .snapshot, .zfs, .gitkeep, .DS_Store.
_NAMES: Final = frozenset({"lost+found", "@eaDir", "#recycle", "System Volume Information", "$RECYCLE.BIN", "Thumbs.db", "desktop.ini"})


def is_of_platform(name: str) -> bool:
    return name.startswith(".") or name in _NAMES


def names_in(directory: Path, besides: Collection[str] = ()) -> set[str]:
    """Return the names in a directory, without those of its platform. Raises OSError."""
    return {entry.name for entry in directory.iterdir() if not is_of_platform(entry.name) and entry.name not in besides}


def paths_below(directory: Path) -> Iterator[Path]:
    """Yield all files and folders, without those of the platform. Raises OSError.

    A folder such as .snapshot is read-only, and has many copies of everything else.
    """
    for name in sorted(names_in(directory)):
        yield (path := directory / name)
        if path.is_dir() and not path.is_symlink():
            yield from paths_below(path)

"""Recognizes a database that `coterie compact` is overwriting with its copy.

Meanwhile the file has another name, which identifies the copy. So no version of coterie opens it, or takes its directory for an empty one.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from coterie.actors.disk.os_errors import Inaccessible

PREFIX: Final = "rewriting-"  # The name of the copy follows this prefix.


def unfinished(directory: Path) -> Path | None:
    """Return the file in a store's directory that is being overwritten."""
    try:
        return next(directory.glob(f"{PREFIX}coterie-*.mdb"), None)
    except OSError:  # Opening the store reports the error.
        return None


def copy_name(file: Path) -> str:
    return file.name.removeprefix(PREFIX)


def refuse_unfinished(directory: Path) -> None:
    """Raise Inaccessible if the data of this store is in a scratch directory."""
    if file := unfinished(directory):
        raise Inaccessible(
            f"{directory}: coterie compact has not finished, and the data is in the file {copy_name(file)} of its scratch directory. "
            "Run coterie compact again with the same --scratch-dir"
        )

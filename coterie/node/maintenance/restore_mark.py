"""The mark of a restored directory whose node has not served yet."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, Self

import msgspec

from coterie.actors.disk.data_dir import write_durably
from coterie.node.maintenance.own_files import RESTORED_FILE

UNREADABLE: Final = "its mark is unreadable, so it may have met another cluster"


class RestoreMark(msgspec.Struct, frozen=True):
    """The content of `RESTORED_FILE`.

    Attributes:
        time: When the restore began, in the form with which the name of a lineage begins.
        lineages: Those that the restored archive had then.
        refusal: What the node has found, if it must not start.
    """

    time: str
    lineages: tuple[str, ...] = ()
    refusal: str = ""

    @classmethod
    def now(cls, lineages: Sequence[str] = ()) -> Self:
        return cls(f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}", tuple(lineages))

    @classmethod
    def read(cls, directory: Path) -> Self | None:
        """Return None if the directory has no mark. Raises OSError."""
        try:
            return msgspec.json.decode((directory / RESTORED_FILE).read_bytes(), type=cls)
        except FileNotFoundError:
            return None
        except msgspec.DecodeError, UnicodeError:
            return cls("", refusal=UNREADABLE)

    def write(self, directory: Path) -> None:
        """Store the mark. Raises OSError."""
        write_durably(directory / RESTORED_FILE, msgspec.json.encode(self) + b"\n")

    def refuse(self, directory: Path, refusal: str) -> None:
        """Store why the node must not start."""
        try:
            msgspec.structs.replace(self, refusal=refusal).write(directory)
        except OSError:
            with contextlib.suppress(OSError):  # An empty mark needs no space on a full disk, and refuses too.
                os.truncate(directory / RESTORED_FILE, 0)

    def later(self, lineages: Sequence[str]) -> list[str]:
        """Return those lineages of an archive that began after the restore."""
        # Only the archive that was restored has these names. Comparing them needs no clocks, which may differ between hosts.
        if any(name in self.lineages for name in lineages):
            return [name for name in lineages if name not in self.lineages]
        return [name for name in lineages if name[: len(self.time)] > self.time]

"""Keeps the paths of Unix sockets within the limit of the system."""

from __future__ import annotations

import os
import tempfile
from typing import Final

MAX_SOCKET_PATH: Final = 103  # bytes on macOS; Linux allows 107
ROOM: Final = 32  # bytes for a private directory and the name of a socket in it


def short_temporary_directory() -> str:
    """Return the temporary directory, or /tmp if its path is too long for a socket."""
    usual = tempfile.gettempdir()
    return usual if len(os.fsencode(usual)) + ROOM <= MAX_SOCKET_PATH else "/tmp"

"""The names under which clients appear in requests, commands and the state."""

from __future__ import annotations

from typing import Final

# The name of a client's process has this mark before the name of its machine.
CLIENT_MARK: Final = "@"


def is_client(process: str) -> bool:
    """Return whether a process is a client, which belongs to no node."""
    return CLIENT_MARK in process


def client_node(process: str) -> str:
    """Return the name that stands for a client's node in commands and in the state.

    Each client has its own, because `ExpireLeases` can name only nodes. So the state needs no new format for clients.
    """
    return f"client:{process}"

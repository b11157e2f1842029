"""The address of a node's management API."""

from __future__ import annotations

Address = tuple[str, int]


def format_address(addr: Address) -> str:
    host, port = addr
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

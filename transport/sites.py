"""Tells apart several sites that use the same ports of one host in turn.

A client or a command names the data directory of its site, and any other node refuses it. This prevents mistakes, and not attacks.
"""

from __future__ import annotations

import os
import urllib.parse
from collections.abc import Collection
from pathlib import Path
from typing import Final

HEADER: Final = "coterie-data-dir"  # HTTP and gRPC carry the directory under this name, percent-encoded.
OTHER_SITE: Final = "this node has another data_dir; correct COTERIE_DATA, or give each site its own ports, as in localhost:7100"


def names_of(data_dir: str) -> tuple[str, ...]:
    """Return the paths by which callers may name a node's directory."""
    return (str(Path(data_dir).absolute()), os.path.realpath(data_dir)) if data_dir else ()


def headers_for(directory: str) -> dict[str, str]:
    """Return the headers that ask for the node of a directory, or for any if ""."""
    return {HEADER: urllib.parse.quote(os.fsencode(directory))} if directory else {}


def is_for_other_site(header: str, names: Collection[str]) -> bool:
    """Return whether a request's `HEADER` names a directory, but none of `names`."""
    return bool(header) and os.fsdecode(urllib.parse.unquote_to_bytes(header)) not in names

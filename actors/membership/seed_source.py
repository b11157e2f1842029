"""The interface of a source of seeds, and the check of one seed."""

from __future__ import annotations

from typing import Protocol

import attrs

from coterie.transport.addresses import parse_address
from coterie.transport.errors import AddressError


@attrs.define(frozen=True)
class Found:
    """The valid seeds of a source, and descriptions of its problems for the operator."""

    seeds: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()
    settled: bool = True  # This is false while the next calls are likely to show further seeds.


class Discovery(Protocol):
    """A source of seeds. Each seed is a `host:port`."""

    @property
    def refresh(self) -> float | None:
        """Seconds between two calls of `find`, or None if the result never changes."""

    def find(self) -> Found:
        """Return the current seeds. Runs in a worker thread, so it may block."""


def seed_problem(text: str) -> str:
    """Return why `text` is not a valid seed, or "" if it is valid."""
    try:
        address = parse_address(text)
    except AddressError as error:
        return str(error)
    if not address.dialable:
        return f"{text!r} is not the address of one node; give the host:port of that node's gossip"
    return ""

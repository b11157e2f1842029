"""The entry point for a worker of 0.3.0 to 0.6.0 after an upgrade in place."""

from __future__ import annotations

from coterie import moved
from coterie.service.child import main as program


def main(descriptor: int) -> None:
    """Serve the worker, in pickles that name its own classes."""
    program.main(descriptor, moved.path_in_0_6)

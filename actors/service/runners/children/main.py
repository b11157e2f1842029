"""Runs `child.main` for a worker of an earlier version."""

from __future__ import annotations

from coterie import deprecated
from coterie.actors.service.calls import core
from coterie.actors.service.child import main as program
from coterie.actors.service.tasks.children import messages, telemetry


def main(channel: int) -> None:
    """Serve the worker, in pickles that name its own classes."""
    for module in (core, messages, telemetry):
        deprecated.pickle_as_before(
            *(each for each in vars(module).values() if isinstance(each, type) and each.__module__ == module.__name__)
        )
    program.main(channel)

"""The program of the template for services and `coterie`. It imports no code of a node."""

from tests.support.processes.scripts import main

__all__ = ["main"]

RUNS_NODE = False

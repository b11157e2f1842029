"""The program of the template for `coterie run` and for the nodes that services start."""

from tests.support import patience
from tests.support.processes.scripts import main

__all__ = ["main"]

patience.install()

"""The program of the template for `coterie run` and for the nodes that services start."""

from tests import patience
from tests.product.scripts import main

__all__ = ["main"]

patience.install()

"""The program of the template for services and `coterie`. It imports no code of a node."""

import coterie
import coterie.actors.service.link.reference
import coterie.cli.tables
from tests.product.scripts import main

__all__ = ["main"]

for name in coterie.__all__:
    getattr(coterie, name)

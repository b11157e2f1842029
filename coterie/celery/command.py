"""The command `celery coterie`.

Celery loads it at the start of every command. So `celery inspect` and Flower know `coterie://`, although they don't set up Django.
"""

from __future__ import annotations

import click


@click.group()
def coterie() -> None:
    """Commands for applications that use coterie."""

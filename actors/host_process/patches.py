"""Keeps the application running if a patch of foreign code misses its target.

Install every such patch in a block `with patching(…)`, and list it in docs/reference/in-your-process.md.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from typing import Final

LOG: Final = logging.getLogger("coterie.process")  # This logger is not a `Log`, whose thread can't start during a fork or an exit.

_warned: Final[set[str]] = set()


@contextlib.contextmanager
def patching(target: str, consequence: str) -> Iterator[None]:
    """Skip the rest of the block, and warn once, if it misses a module or attribute.

    The block must read its targets before it changes any of them. This also decorates a function that returns None.

    Args:
        target: The name of the patch in docs/reference/in-your-process.md.
        consequence: The effect on the application if the patch is absent.
    """
    try:
        yield
    except (AttributeError, ImportError) as error:
        if target not in _warned:
            _warned.add(target)
            LOG.warning("can't patch %s (%s), so %s; upgrade coterie, or use a version that has it", target, error, consequence)


def replace(owner: object, name: str, value: object) -> None:
    """Set an attribute. Raises AttributeError if it doesn't exist yet."""
    getattr(owner, name)
    setattr(owner, name, value)

"""Our extension of pykka: actors, references, futures, and parsers of arguments.

The names below load on first use, because the command needs only the parsers, and starts faster without pykka.
"""

import importlib
from typing import TYPE_CHECKING

__all__ = ["LATER", "MAX_RESTARTS", "Actor", "Crash", "LightFuture", "Message", "Ref", "WhenDone", "gather", "run_in_thread"]

if TYPE_CHECKING:
    from coterie.actors.runtime.actor import LATER, MAX_RESTARTS, Actor, Crash, Message, Ref
    from coterie.actors.runtime.futures import LightFuture, WhenDone, gather, run_in_thread
else:

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        module = "futures" if name in ("LightFuture", "WhenDone", "gather", "run_in_thread") else "actor"
        return getattr(importlib.import_module(f"{__name__}.{module}"), name)

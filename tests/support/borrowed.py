"""Notices disk I/O in a thread that an actor has lent with `may_block=False`. `Actor` has the rule."""

from __future__ import annotations

import functools
import threading
import traceback
from typing import Any

from coterie.actors.disk.lmdb_env import LmdbEnvironment
from coterie.actors.runtime import Actor, presence
from coterie.actors.state_file import StateFile

violations: list[str] = []
_thread = threading.local()


def watch() -> None:
    run_if_idle = Actor.run_if_idle

    def lend(actor: Any, message: Any, reply: Any = None, may_block: bool = True) -> bool:
        if may_block or getattr(_thread, "lent", False):
            return run_if_idle(actor, message, reply, may_block)
        _thread.lent = True
        try:
            return run_if_idle(actor, message, reply, may_block)
        finally:
            _thread.lent = False

    Actor.run_if_idle = lend
    for owner, names in ((LmdbEnvironment, "read write sync"), (StateFile, "__init__ append"), (presence, "has_ended tidy")):
        for name in names.split():
            setattr(owner, name, _watched(getattr(owner, name)))


def _watched(function: Any) -> Any:
    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if getattr(_thread, "lent", False):
            violations.append("".join(traceback.format_stack()))
        return function(*args, **kwargs)

    return call

"""The module paths under which stored pickles and stored errors name our classes.

Releases up to 0.11.0 have stored these paths, although no file has them. An application reads its pickles with its own `pickle.loads`, so
each path needs an entry in `sys.modules`. This module imports nothing of coterie, so every package may import it.
"""

from __future__ import annotations

import importlib
import sys
from functools import partial
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

# Each row has a stored path below `coterie.actors`, the present module below `coterie`, and the names that this module defines.
_TABLE: Final = (
    ("management.key_import", "node.operations.key_import", "ImportResult"),
    ("service.actors.encoding.error_forms", "durable.encoding.error_forms", "build"),
    ("service.actors.encoding.failures", "durable.encoding.failures", "ActorTraceback"),
    ("service.actors.encoding.state", "durable.encoding.state", "NoFirstState"),
    ("service.actors.failures", "durable.encoding.failures", "ActorTraceback"),
    ("service.actors.following.positions", "durable.following.positions", "FollowedRow"),
    ("service.actors.local", "durable.testing.local_actor", "LocalTimer"),
    ("service.actors.running.hooks", "durable.running.hooks", "ActorRun"),
    ("service.actors.running.instance", "durable.running.instance", "UnreadableState"),
    ("service.actors.testing.local_actor", "durable.testing.local_actor", "LocalTimer"),
    ("service.calls.annotations", "sdk.calls.annotations", "UnresolvedAnnotation"),
    ("service.calls.hooks", "sdk.calls.hooks", "TaskFailure"),
    ("service.calls.interruptions", "sdk.calls.interruptions", "LoopEnded"),
    ("service.payloads", "sdk.payloads", "_UndefinedName"),
    ("service.runners.definitions.task", "taskqueue.tasks.task", "_at _Using"),
    ("service.runners.definitions.task_results", "taskqueue.tasks.task_results", "_Unanswered"),
    ("service.runners.hooks", "sdk.calls.hooks", "TaskFailure"),
    ("service.shared.views", "sdk.shared.views", "Deleted Entry Expired Put Snapshot Values"),
    ("service.tasks.children.pool", "taskqueue.tasks.children.pool", "ChildCrashed"),
    ("service.tasks.invocation", "taskqueue.tasks.invocation", "HandBack"),
    ("service.tasks.task", "taskqueue.tasks.task", "_at _Using"),
    ("service.tasks.task_results", "taskqueue.tasks.task_results", "_Busy _Unanswered _UnansweredOrBusy"),
    ("state.actors.repairs", "state.durable.repairs", "CancelOutcome"),
    ("state.tables", "state.tables", "BrokenReference"),
    ("state.tasks.commands", "state.tasks.commands", "Progress"),
)
# This maps a stored path and a name to the module that defines the name.
PRESENT: Final = {(f"coterie.actors.{stored}", name): f"coterie.{present}" for stored, present, names in _TABLE for name in names.split()}
_REAL_PACKAGES: Final = ("coterie.actors", "coterie.actors.management")


def find(module: str, name: str) -> object:
    """Import and return the definition that has this stored path.

    Raises:
        AttributeError: The table has no such name.
    """
    if (module, name) not in PRESENT:
        raise AttributeError(f"{module} has no {name!r}: only stored data uses this path; import the name as the API reference shows")
    return getattr(importlib.import_module(PRESENT[module, name]), name)


def install() -> None:
    """Put an empty module at each stored path, which imports a class when used."""
    for path, _ in PRESENT:
        while path not in _REAL_PACKAGES and path not in sys.modules:
            module = sys.modules[path] = ModuleType(path)
            vars(module).update(__spec__=ModuleSpec(path, None, is_package=True), __path__=[], __getattr__=partial(find, path))
            path = path.rpartition(".")[0]

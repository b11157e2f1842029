"""The paths that modules had in earlier releases.

Programs, pickles, stored errors and running processes name these paths, so they keep working, and give no warning. `deprecated` imports
them. This module imports nothing of coterie, so every package may import it.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from typing import Final, TypeVar

T = TypeVar("T")

_ACTORS: Final = "coterie.actors."
_SERVICE: Final = "coterie.actors.service."

# Each row is {path in 0.10.0, below `coterie.actors`: present path, below `coterie`}. It covers the submodules, unless they have a row.
_SINCE_0_10: Final = {
    "broadcasts": "mesh.broadcasts",
    "buffer.arriving_rows": "actors.buffer.arriving_tables",
    "cache": "mesh.cache",
    **{
        f"delivery.{name}": f"node.delivery.{name}"
        for name in ("actor", "cluster_wide", "feed", "handover", "letter_numbers", "letter_service")
    },
    "gocluster": "node.gocluster",
    "maintenance": "node.maintenance",
    **{
        f"management.{name}": f"node.operations.{name}"
        for name in (
            *("actor_calls", "actor_routes", "actors_api", "audit", "cache_api", "jobs_api", "key_export", "key_import", "key_lines"),
            *("operator_service", "private_names", "shown_calls", "shown_history", "shown_rows", "state_api", "tasks_api"),
        )
    },
    "mesh": "mesh.streams",
    "metrics": "node.metrics",
    "node": "node",
    "node.metrics": "node.metrics_updater",
    "process": "node.process",
    "process.node": "node.process.main",
    **{
        f"process.{name}": f"node.ipc.{name}"
        for name in ("attendance", "codec", "connection", "launch", "messages", "mirror_access", "remote_connection", "telemetry")
    },
    "service": "service",
    "service.actors": "durable",
    "service.actors.calling": "durable.caller",
    "service.actors.inside": "durable.call",
    **{f"service.{name}": f"sdk.{name}" for name in ("accepted", "calls", "futures", "holder", "link", "pace", "payloads", "shared")},
    "service.child.main": "service.child.for_0_10",
    "service.jobs": "taskqueue.jobs",
    "service.runners.children.main": "service.child.for_0_6",
    "service.tasks": "taskqueue.tasks",
    "service.topics": "topics",
    "state": "state",
    "state.actors": "state.durable",
    "state.actors.history_rows": "state.durable.history_tables",
    "state.actors.key_rows": "state.durable.key_tables",
    "state.map_rows": "state.map_tables",
    "told": "actors.pending_publishes",
}
_PRESENT: Final = {_ACTORS + earlier: f"coterie.{present}" for earlier, present in _SINCE_0_10.items()}
_IN_0_10: Final = {present: earlier for earlier, present in _PRESENT.items()}

# Each row is {earlier path: path in 0.10.0}, both below `coterie.actors.service`. Only modules that pickles name have a row.
_BEFORE_0_10: Final = {
    "actors.address": "actors.calling.address",
    "actors.failures": "actors.encoding.failures",
    "actors.local": "actors.testing.local_actor",
    "actors.local_actors": "actors.testing.local_actors",
    "actors.methods": "actors.encoding.methods",
    "actors.node": "actors.inside.node",
    "actors.timers": "actors.inside.timers",
    "receivers.classes.actor": "actors.actor",
    "receivers.classes.address": "actors.calling.address",
    "runners.children.application": "tasks.children.application",
    "runners.children.messages": "tasks.children.messages",
    "runners.children.telemetry": "tasks.children.telemetry",
    "runners.core": "calls.core",
    "runners.definitions.task": "tasks.task",
    "runners.definitions.task_results": "tasks.task_results",
    "runners.hooks": "calls.hooks",
    "runners.run": "calls.run",
}
OLDER: Final = {_SERVICE + earlier: _SERVICE + later for earlier, later in _BEFORE_0_10.items()}
REMOVED_PACKAGES: Final = frozenset(
    _SERVICE + name for name in ("receivers", "receivers.classes", "runners", "runners.children", "runners.definitions")
)


def _translated(module: str, table: dict[str, str]) -> str:
    """Replace the longest beginning of a path that has a row in `table`."""
    package = module
    while package and package not in table:
        package = package.rpartition(".")[0]
    return table[package] + module.removeprefix(package) if package else module


def find(earlier: str) -> ModuleSpec | None:
    """Return the present module for an earlier path, or None if there is none."""
    present = _translated(OLDER.get(earlier, earlier), _PRESENT)
    if present == earlier:
        return None
    try:
        return importlib.util.find_spec(present)
    except ModuleNotFoundError:
        return None


def path_in_0_10(module: str) -> str:
    """Return the path that a module had in versions 0.7.0 to 0.10.0."""
    return _translated(module, _IN_0_10)


def path_in_0_6(module: str) -> str:
    """Return the path that a module of tasks had in versions 0.3.0 to 0.6.0."""
    later = path_in_0_10(module)
    return next((earlier for earlier, each in OLDER.items() if each == later), later)


def pickled_as_in_0_10(definition: T) -> T:
    """Let pickles and stored errors name a definition by its path in 0.10.0."""
    return _pinned(definition, path_in_0_10(definition.__module__))


def pickled_as_in_0_6(definition: T) -> T:
    """Let pickles name a class or a function by a path that 0.6.0 can load."""
    return _pinned(definition, path_in_0_6(definition.__module__))


def _pinned(definition: T, path: str) -> T:
    # `inspect` and `typing` look for the source and the globals of a definition in `sys.modules`.
    # An import of the earlier path could deadlock with a thread that unpickles, since this thread has the lock of the present module.
    package, _, name = path.rpartition(".")
    setattr(importlib.import_module(package), name, sys.modules.setdefault(path, sys.modules[definition.__module__]))
    definition.__module__ = path
    return definition

"""The names of earlier versions, which keep working with a DeprecationWarning.

This module imports nothing of coterie until a program uses such a name, so every package may import it.
"""

from __future__ import annotations

import functools
import importlib
import sys
import warnings
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])

# {earlier path: present path}
NAMES: Final = {
    "coterie.actors.base.Actor": "coterie.actors.runtime.Actor",
    "coterie.actors.base.Crash": "coterie.actors.runtime.Crash",
    "coterie.actors.base.LATER": "coterie.actors.runtime.LATER",
    "coterie.actors.base.Ref": "coterie.actors.runtime.Ref",
    "coterie.actors.event_stream.EventStream": "coterie.EventStream",
    "coterie.actors.process.reference.SharedRef": "coterie.actors.service.link.reference.SharedRef",
    "coterie.actors.service.isolation.ClusterSupervisor": "coterie.ClusterSupervisor",
    "coterie.actors.service.link.start.ClusterSupervisor": "coterie.ClusterSupervisor",
    "coterie.actors.service.reference.SharedRef": "coterie.actors.service.link.reference.SharedRef",
    "coterie.actors.supervisor.ClusterSupervisor": "coterie.ClusterSupervisor",
    "coterie.cli_tables.members_view": "coterie.cli.tables.members_view",
    "coterie.cli_tables.show": "coterie.cli.tables.show",
    "coterie.cli_tables.status_view": "coterie.cli.tables.status_view",
    "coterie.cli_tables.topics_view": "coterie.cli.tables.topics_view",
    "coterie.isolation.ClusterSupervisor": "coterie.ClusterSupervisor",
}
_MODULES: Final = frozenset(path.rpartition(".")[0] for path in NAMES)

# {earlier module: present module}, for the modules that pickles name. They give no warning, because no program has written them.
MOVED: Final = {
    f"coterie.actors.service.{earlier}": f"coterie.actors.service.{present}"
    for earlier, present in (
        ("actors.address", "actors.calling.address"),
        ("actors.failures", "actors.encoding.failures"),
        ("actors.local", "actors.testing.local_actor"),
        ("actors.local_actors", "actors.testing.local_actors"),
        ("actors.methods", "actors.encoding.methods"),
        ("actors.node", "actors.inside.node"),
        ("actors.timers", "actors.inside.timers"),
        ("receivers.classes.actor", "actors.actor"),
        ("receivers.classes.address", "actors.calling.address"),
        ("runners.children.application", "tasks.children.application"),
        ("runners.children.messages", "tasks.children.messages"),
        ("runners.children.telemetry", "tasks.children.telemetry"),
        ("runners.core", "calls.core"),
        ("runners.definitions.task", "tasks.task"),
        ("runners.definitions.task_results", "tasks.task_results"),
        ("runners.hooks", "calls.hooks"),
        ("runners.run", "calls.run"),
    )
}
_PACKAGES: Final = frozenset(f"coterie.actors.service.{name}" for name in ("receivers", "receivers.classes", "runners.definitions"))


def names_of(module: str) -> Callable[[str], Any]:
    """Return a `__getattr__` that finds the earlier names of a module."""

    def find(name: str) -> Any:
        present = NAMES.get(f"{module}.{name}")
        if present is None:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        warnings.warn(f"{module}.{name} is deprecated; use {present}", DeprecationWarning, stacklevel=2)
        where, _, name = present.rpartition(".")
        return getattr(importlib.import_module(where), name)

    return find


def renamed(method: F, name: str) -> F:
    """Return a method under its earlier `name`."""

    @functools.wraps(method)
    def alias(*args: Any, **kwargs: Any) -> Any:
        warnings.warn(f"{name} is deprecated; use {method.__name__}", DeprecationWarning, stacklevel=2)
        return method(*args, **kwargs)

    alias.__name__, alias.__doc__ = name, f"The deprecated name of `{method.__name__}`."
    return cast(F, alias)


def pickle_as_before(*definitions: object) -> None:
    """Let pickles name these classes and functions by paths that 0.6.0 can load."""
    earlier = {present: path for path, present in MOVED.items()}
    for each in definitions:
        each.__module__ = earlier.get(each.__module__, each.__module__)


class _RemovedModules:
    """Imports the modules in `NAMES` and `MOVED` that have no file."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        is_known = name in _MODULES or name in MOVED or name in _PACKAGES
        return ModuleSpec(name, cast(Any, self), is_package=name in _PACKAGES) if is_known else None

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an ordinary module."""

    def exec_module(self, module: ModuleType) -> None:
        if present := MOVED.get(module.__name__):
            vars(module).update(
                {name: value for name, value in vars(importlib.import_module(present)).items() if not name.startswith("__")}
            )
            return
        names = [name for where, _, name in (path.rpartition(".") for path in NAMES) if where == module.__name__]
        vars(module).update(__getattr__=names_of(module.__name__), __all__=names)


def install() -> None:
    """Make the removed modules importable."""
    sys.meta_path.append(_RemovedModules())  # last, so that only imports which would fail reach it

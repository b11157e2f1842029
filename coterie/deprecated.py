"""The names of earlier versions, which keep working with a DeprecationWarning.

This module also imports the earlier paths of `moved`. It loads no other part of coterie until a program uses such a name.
"""

from __future__ import annotations

import functools
import importlib
import sys
import warnings
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from coterie import moved

if TYPE_CHECKING:
    from importlib.abc import InspectLoader

F = TypeVar("F", bound=Callable[..., Any])

# {earlier path: present path}
NAMES: Final = {
    "coterie.actors.base.Actor": "coterie.actors.runtime.Actor",
    "coterie.actors.base.Crash": "coterie.actors.runtime.Crash",
    "coterie.actors.base.LATER": "coterie.actors.runtime.LATER",
    "coterie.actors.base.Ref": "coterie.actors.runtime.Ref",
    "coterie.actors.event_stream.EventStream": "coterie.EventStream",
    "coterie.actors.process.reference.SharedRef": "coterie.sdk.link.reference.SharedRef",
    "coterie.actors.service.isolation.ClusterSupervisor": "coterie.ClusterSupervisor",
    "coterie.actors.service.link.start.ClusterSupervisor": "coterie.ClusterSupervisor",
    "coterie.actors.service.reference.SharedRef": "coterie.sdk.link.reference.SharedRef",
    "coterie.actors.supervisor.ClusterSupervisor": "coterie.ClusterSupervisor",
    "coterie.cli_tables.members_view": "coterie.cli.tables.members_view",
    "coterie.cli_tables.show": "coterie.cli.tables.show",
    "coterie.cli_tables.status_view": "coterie.cli.tables.status_view",
    "coterie.cli_tables.topics_view": "coterie.cli.tables.topics_view",
    "coterie.isolation.ClusterSupervisor": "coterie.ClusterSupervisor",
}
_MODULES: Final = frozenset(path.rpartition(".")[0] for path in NAMES)


def _names_of(module: str, successor: ModuleType | None) -> Callable[[str], Any]:
    """Return a `__getattr__` that looks in `NAMES`, and then in `successor`."""

    def find(name: str) -> Any:
        present = NAMES.get(f"{module}.{name}")
        if present is None and successor is not None and not name.startswith("__"):
            return getattr(successor, name)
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


class _EarlierModules:
    """Imports the modules that have moved, and those that only `NAMES` has."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if not name.startswith("coterie."):
            return None
        found = moved.find(name)
        if found is None and name not in _MODULES and name not in moved.REMOVED_PACKAGES:
            return None
        is_package = name in moved.REMOVED_PACKAGES or (found is not None and found.submodule_search_locations is not None)
        return ModuleSpec(name, cast(Any, self), origin=found.origin if found else None, loader_state=found, is_package=is_package)

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an ordinary module."""

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        found = cast(ModuleSpec, module.__spec__).loader_state
        present = found and importlib.import_module(found.name)
        # A package needs a module of its own. With the present `__path__`, Python would load each submodule a second time.
        if present and name not in _MODULES and not hasattr(module, "__path__"):
            sys.modules[name] = present
            return
        vars(module)["__getattr__"] = _names_of(name, present)
        if name in _MODULES:
            vars(module)["__all__"] = [last for where, _, last in (path.rpartition(".") for path in NAMES) if where == name]

    def get_code(self, name: str) -> CodeType | None:
        """Return the code for `python -m`, with which a running node starts its helpers."""
        found = moved.find(name)
        return cast("InspectLoader", found.loader).get_code(found.name) if found else None


def install() -> None:
    """Make the earlier modules importable."""
    # The finder comes first, because an upgrade can leave a folder with only `__pycache__`, which Python takes for a package.
    sys.meta_path.insert(0, _EarlierModules())

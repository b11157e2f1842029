"""Describes the application for a child, and refuses what no child can import.

A child imports only the modules that create the cluster object, and that define its functions and hooks.
"""

from __future__ import annotations

import os
import sys
from datetime import tzinfo
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from coterie.actors.errors import InvalidRequest
from coterie.sdk.calls import origins
from coterie.sdk.calls.origins import Origin, Origins
from coterie.taskqueue.jobs.job import Job

if TYPE_CHECKING:
    from coterie.sdk.calls.hooks import Hooks
    from coterie.taskqueue.tasks.invocation import Definition

HOOKS: Final = ("before_enqueue", "around_task")  # `on_task_failed` is not listed, because such a hook is a task of its own.


class Module(NamedTuple):
    name: str
    file: str
    package: str


class Reference(NamedTuple):
    """A job, a task or a hook."""

    kind: str  # The kind is `job`, `task`, or the name of the hook's decorator.
    name: str
    function: tuple[str, str]  # The pair holds the function's module and its qualified name.
    tz: tzinfo | None = None


class Django(NamedTuple):
    """A project's settings, and {alias: name} of its databases, which tests change."""

    settings: str
    databases: dict[str, object]


class Application(NamedTuple):
    modules: tuple[Module, ...]
    functions: tuple[Reference, ...]
    hooks: tuple[Reference, ...]
    django: Django | None


def module_of(what: object, function: object, origin: Origin, hook: bool = False) -> str:
    """Return the module from which a child gets a function.

    Raises:
        InvalidRequest: There is none.
    """
    module, name = origins.by_name(function)
    # A decorator without `functools.wraps` hides the name of a function, and a library may register a closure as a hook.
    if origin.is_repeated() and (hook or "<" not in name or (origin.direct and "<lambda>" not in name)):
        return origin.module
    if problem := origins.name_problem(function):
        remedy = "remove process=True from all functions" if hook else "remove process=True"
        raise InvalidRequest(f"a child process can't import {what}: {problem}, or {remedy}")
    return module


def describe(known: Origins, own_hooks: Hooks, definitions: list[Definition]) -> Application:
    """Return what a child needs for some functions. Raises InvalidRequest."""
    if getattr(sys, "frozen", False):  # `sys.executable` is the application, which would start itself again and again.
        raise InvalidRequest(f"a frozen application can't start a child process for {definitions[0]}; remove process=True")
    names = [known.own.module] if known.own.is_repeated() else []
    references, hooks = [], []
    for each in definitions:
        kind, tz = ("job", each.tz) if isinstance(each, Job) else ("task", None)
        names.append(module_of(each, each.defined, known.of(each.defined)))
        references.append(Reference(kind, each.name, origins.by_name(each.defined), tz))
    # On a node of a `LocalCluster`, a task has the hooks of the whole cluster.
    given = next((each.hooks for each in definitions if not isinstance(each, Job) and each.hooks is not None), own_hooks)
    for kind in HOOKS:
        for hook in getattr(given, kind):
            module, name = origins.by_name(hook)
            names.append(module_of(f"the hook {module}.{name}", hook, given.origins[id(hook)], hook=True))
            hooks.append(Reference(kind, "", (module, name)))
    return Application(tuple(map(_module, dict.fromkeys(names))), tuple(references), tuple(hooks), _django())


def _module(name: str) -> Module:
    found = sys.modules[name]
    return Module(origins.real_name(name), getattr(found, "__file__", None) or "", getattr(found, "__package__", None) or "")


def _django() -> Django | None:
    settings: Any = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return None
    module = getattr(settings, "SETTINGS_MODULE", None) or os.environ.get("DJANGO_SETTINGS_MODULE", "")
    return Django(module, {alias: each["NAME"] for alias, each in settings.DATABASES.items() if "NAME" in each})

"""Describes the application in the worker, and imports it in a child.

A child imports only the modules that create the cluster object, and that define its functions and hooks.
It finds a function by its registration there. One that was registered later, for example by a test, it finds by its name.
"""

from __future__ import annotations

import importlib
import importlib.machinery
import importlib.util
import os
import sys
from datetime import tzinfo
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import attrs

from coterie.actors.errors import InvalidRequest
from coterie.actors.service.job import Job
from coterie.actors.service.runners.children import origins, role
from coterie.actors.service.runners.children.origins import MAIN, MAIN_IN_CHILD, Origin

if TYPE_CHECKING:
    from coterie.actors.service.functions import Functions
    from coterie.actors.service.runners.calls import Definition

HOOKS: Final = ("before_enqueue", "around_task")  # an `on_task_failed` hook is a task of its own


class Module(NamedTuple):
    name: str
    file: str
    package: str


class Reference(NamedTuple):
    """A job, a task or a hook.

    Attributes:
        kind: `job`, `task`, or the name of the hook's decorator.
        function: Its module and its qualified name.
    """

    kind: str
    name: str
    function: tuple[str, str]
    tz: tzinfo | None = None


class Django(NamedTuple):
    """The settings of a project, and {alias: name} of its databases, which tests change."""

    settings: str
    databases: dict[str, Any]


class Application(NamedTuple):
    modules: tuple[Module, ...]
    functions: tuple[Reference, ...]
    hooks: tuple[Reference, ...]
    django: Django | None


# -- in the worker --------------------------------------------------------------------------------------------------------------------


def module_of(what: object, function: Any, origin: Origin, hook: bool = False) -> str:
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


def describe(functions: Functions, definitions: list[Definition]) -> Application:
    """Return what a child needs for some functions. Raises InvalidRequest."""
    if getattr(sys, "frozen", False):  # `sys.executable` is the application, which would start itself again and again
        raise InvalidRequest(f"a frozen application can't start a child process for {definitions[0]}; remove process=True")
    names = [functions.origins.own.module] if functions.origins.own.is_repeated() else []
    references, hooks = [], []
    for each in definitions:
        kind, tz = ("job", each.tz) if isinstance(each, Job) else ("task", None)
        names.append(module_of(each, each.defined, functions.origins.of(each.defined)))
        references.append(Reference(kind, each.name, origins.by_name(each.defined), tz))
    # On a node of a `LocalCluster`, a task has the hooks of the whole cluster.
    given = next((each.hooks for each in definitions if not isinstance(each, Job) and each.hooks is not None), functions.hooks)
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


# -- in the child ---------------------------------------------------------------------------------------------------------------------


class Loader:
    """Imports the application.

    Attributes:
        functions: Those of the child's copy of the cluster object, or of a stand-in.
        definitions: By kind and name, or why one is missing. That fails only its own calls.
    """

    def __init__(self) -> None:
        from coterie.actors.service.functions import Decorators, Functions

        self._decorators: Any = Decorators()
        self.functions = self._decorators._functions = Functions()
        self.definitions: dict[tuple[str, str], Definition | InvalidRequest] = {}
        self._has_main = False

    def load(self, application: Application) -> None:
        """Import what is missing. Raises whatever the application raises."""
        if (django := application.django) is not None and django.settings:
            os.environ["DJANGO_SETTINGS_MODULE"] = django.settings
            _set_up(django)
        for module in application.modules:
            self._import(module)
        if django is not None and sys.modules.get("django.conf") and sys.modules["django.conf"].settings.configured:
            _set_up(django)  # a script calls `settings.configure` itself
        if (cluster := role.own_cluster()) is not None:
            self._decorators, self.functions = cluster, cluster._functions
            if cluster._ref is not None and not cluster._ref.is_alive():  # the import has stopped it, but the worker's runs
                cluster._ref = None
        for each in application.functions:
            try:
                self.definitions[each.kind, each.name] = self._definition(each)
            except InvalidRequest as error:
                self.definitions[each.kind, each.name] = error
        self._adopt_hooks(application.hooks)

    def _import(self, module: Module) -> None:
        if module.name == MAIN:
            if not self._has_main:
                self._has_main = True
                _run_file(module, MAIN_IN_CHILD, MAIN)
            return
        try:
            importlib.import_module(module.name)
        except ModuleNotFoundError as error:
            if not module.file or not f"{module.name}.".startswith(f"{error.name}."):
                raise
            _run_file(module, module.name)  # the worker has loaded it by its path too, as uWSGI does

    def _definition(self, wanted: Reference) -> Definition:
        from coterie.actors.service.functions import Decorators

        known: dict[str, Any] = self.functions.jobs if wanted.kind == "job" else self.functions.tasks
        if wanted.name not in known or origins.by_name(known[wanted.name].defined) != wanted.function:
            known.pop(wanted.name, None)
            getattr(Decorators, wanted.kind)(self._decorators, name=wanted.name)(_found(wanted))  # a subclass may use these names
        found: Definition = known[wanted.name]
        return attrs.evolve(found, tz=wanted.tz) if isinstance(found, Job) and wanted.tz is not None else found

    def _adopt_hooks(self, wanted: tuple[Reference, ...]) -> None:
        """Use exactly the hooks of the worker, in its order."""
        for kind in HOOKS:
            own, hooks = list(getattr(self.functions.hooks, kind)), []
            for each in wanted:
                if each.kind == kind:
                    names = list(map(origins.by_name, own))
                    hooks.append(own.pop(names.index(each.function)) if each.function in names else _found(each))
            getattr(self.functions.hooks, kind)[:] = hooks


def _found(wanted: Reference) -> Any:
    module, name = wanted.function
    if module != MAIN:
        importlib.import_module(module)
    if (function := origins.find(module, name)) is None:
        raise InvalidRequest(f"the import in a child process does not define {module}.{name}; define it without a condition")
    return function


def _run_file(module: Module, name: str, *aliases: str) -> None:
    loader = importlib.machinery.SourceFileLoader(name, module.file)  # whatever its suffix is
    loaded = type(sys)(name)
    loaded.__file__, loaded.__package__, loaded.__loader__ = module.file, module.package, loader
    sys.modules.update(dict.fromkeys((name, *aliases), loaded))
    exec(loader.source_to_code(loader.get_data(module.file), module.file), vars(loaded))


def _set_up(project: Django) -> None:
    django, conf, apps = map(importlib.import_module, ("django", "django.conf", "django.apps"))
    for alias, name in project.databases.items():
        if alias in conf.settings.DATABASES:
            conf.settings.DATABASES[alias]["NAME"] = name
    if not apps.apps.ready:
        django.setup()

"""Imports the application in a child.

It finds a function by its registration at import. One that was registered later, for example by a test, it finds by its name.
"""

from __future__ import annotations

import importlib
import importlib.machinery
import importlib.util
import os
import sys
from typing import Any

import attrs

from coterie.actors.errors import InvalidRequest
from coterie.sdk.calls import origins
from coterie.sdk.calls.origins import MAIN, MAIN_IN_CHILD
from coterie.sdk.link import child_role
from coterie.service.decorators import Decorators
from coterie.service.functions import Functions
from coterie.taskqueue.jobs.job import Job
from coterie.taskqueue.tasks.children.application import HOOKS, Application, Django, Module, Reference
from coterie.taskqueue.tasks.invocation import Definition


class Loader:
    """Imports the application."""

    def __init__(self) -> None:
        self._decorators: Any = Decorators()
        self.functions = self._decorators._functions = Functions()  # a stand-in, unless the import creates the cluster object
        self.definitions: dict[tuple[str, str], Definition | InvalidRequest] = {}  # by kind and name. An error fails only its own calls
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
        if (cluster := child_role.own_cluster()) is not None:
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
    vars(loaded).update(__file__=module.file, __package__=module.package, __loader__=loader)
    sys.modules.update(dict.fromkeys((name, *aliases), loaded))
    exec(loader.source_to_code(loader.get_data(module.file), module.file), vars(loaded))


def _set_up(project: Django) -> None:
    django, conf, apps = map(importlib.import_module, ("django", "django.conf", "django.apps"))
    for alias, name in project.databases.items():
        if alias in conf.settings.DATABASES:
            conf.settings.DATABASES[alias]["NAME"] = name
    if not apps.apps.ready:
        django.setup()

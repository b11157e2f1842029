"""Django's `django.tasks` and its backport `django_tasks`.

A project on Django 6 may use both, for example through Wagtail. Each has its own classes, signals, exceptions and backend objects.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import re
import sys
from importlib import import_module
from types import FrameType, ModuleType
from typing import Any, Final

import django
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from coterie.actors.host_process.frame_names import expect

BACKPORT: Final = "django_tasks"
NAMES: Final = ("django.tasks", BACKPORT) if django.VERSION >= (6,) else (BACKPORT,)
OLDEST_BACKPORT: Final = (0, 7)  # Wagtail 7.0 pins it
DECLARED: Final[dict[str, Any]] = {}  # {path of a function: its task}

# The names of each state in all versions.
_STATUSES: Final = {
    "delayed": ("READY", "NEW"),
    "waiting": ("READY", "NEW"),
    "running": ("RUNNING",),
    "succeeded": ("SUCCESSFUL", "SUCCEEDED"),
    "failed": ("FAILED",),
}


class Package:
    """One of the packages, with the same interface in all supported versions."""

    def __init__(self, name: str) -> None:
        root = import_module(name)
        if name == BACKPORT:
            _check_version(root)
        is_early = not hasattr(root, "task_backends")  # version 0.9 renamed nearly everything
        self._base: Any = import_module(f"{name}.task" if is_early else f"{name}.base")
        self._signals: Any = import_module(f"{name}.signals")
        self._fields = {field.name for field in dataclasses.fields(self._base.TaskResult) if field.init}
        statuses = self._base.ResultStatus if is_early else self._base.TaskResultStatus
        self._statuses = {state: statuses[name] for state, names in _STATUSES.items() for name in names if name in statuses.names}
        exceptions = import_module(f"{name}.exceptions")
        utilities = import_module(f"{name}.utils" if name == BACKPORT else "django.utils.json")
        self.backends: Any = root.tasks if is_early else root.task_backends
        if name != NAMES[0]:  # see `of_caller`
            expect(name, f"{type(self.backends).__name__}.create_connection", "its backends use the classes of django.tasks")
        self.Task: Any = self._base.Task
        self.DoesNotExist: Any = exceptions.ResultDoesNotExist if is_early else exceptions.TaskResultDoesNotExist
        self.Backend: Any = import_module(f"{name}.backends.base").BaseTaskBackend
        self.normalize: Any = utilities.json_normalize if is_early else utilities.normalize_json

    def result(self, state: str, value: object, errors: list[tuple[str, str]], **fields: object) -> Any:
        """Return a `TaskResult` with those of the fields that this version has.

        Args:
            state: That of the task in coterie.
            errors: The path of each exception's class, and its traceback.
        """
        if "errors" in self._fields:
            fields["errors"] = [self._base.TaskError(exception_class_path=path, traceback=text) for path, text in errors]
        result = self._base.TaskResult(status=self._statuses[state], **{name: fields[name] for name in self._fields & fields.keys()})
        object.__setattr__(result, "_return_value", value)
        if "errors" not in self._fields and state == "failed" and errors:  # version 0.7
            path, text = errors[-1]
            object.__setattr__(result, "_exception_class", _exception_class(path))
            object.__setattr__(result, "_traceback", text)
        return result

    def context(self, task: Any, result: Any) -> list[Any]:
        """Return the arguments that precede those of the caller."""
        return [self._base.TaskContext(task_result=result)] if getattr(task, "takes_context", False) else []

    def send(self, signal: str, sender: type, result: Any, robust: bool = True) -> None:
        """Send a signal, if this version has it. `robust`: only log errors of receivers."""
        if (found := getattr(self._signals, signal, None)) is not None:
            (found.send_robust if robust else found.send)(sender, task_result=result)


def _check_version(backport: ModuleType) -> None:
    version = getattr(backport, "__version__", "0")
    if tuple(map(int, re.findall(r"\d+", version)[:2])) < OLDEST_BACKPORT:
        raise ImproperlyConfigured(
            f"coterie's TaskBackend works with django-tasks 0.7 to 0.12 and later, not with {version}; upgrade django-tasks"
        )


def _exception_class(path: str) -> type[BaseException]:
    """Return the class with a path, or `Exception` if this process has none."""
    with contextlib.suppress(ImportError):
        if isinstance(found := import_string(path), type) and issubclass(found, BaseException):
            return found
    return Exception


_package: Final = functools.cache(Package)


def default() -> Package:
    """Return Django's own package, or the backport before Django 6."""
    try:
        return _package(NAMES[0])
    except ImportError:
        raise ImproperlyConfigured(f"coterie's TaskBackend needs Django 6, not {django.__version__}; or install django-tasks") from None


def check() -> None:
    """Raise ImproperlyConfigured if the project has a version that doesn't work."""
    default()
    if _is_loaded(BACKPORT):
        _package(BACKPORT)


def _is_loaded(name: str) -> bool:
    return hasattr(sys.modules.get(name), "default_task_backend")  # an app of the project may have the backport's name


def of_task(task: object) -> Package | None:
    """Return the package whose `@task` has made an object, or None if it is no task."""
    for name in NAMES:
        if _is_loaded(name) and isinstance(task, (package := _package(name)).Task):
            return package
    return None


def of_caller() -> Package:
    """Return the package that is creating a backend. Both pass the same arguments."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and len(NAMES) > 1:
        if frame.f_code.co_name == "create_connection" and (name := frame.f_globals.get("__name__")) in NAMES:
            return _package(name)
        frame = frame.f_back
    return default()

"""Django's `django.tasks` and its backport `django_tasks`.

A project on Django 6 may use both, for example through Wagtail. Each has its own classes, signals, exceptions and backend objects.
"""

from __future__ import annotations

import functools
import sys
from importlib import import_module
from types import FrameType
from typing import Any, Final

import django
from django.core.exceptions import ImproperlyConfigured

NAMES: Final = ("django.tasks", "django_tasks") if django.VERSION >= (6,) else ("django_tasks",)


class Package:
    """The parts of one of the packages that a backend needs."""

    def __init__(self, name: str) -> None:
        self.backends: Any = import_module(name).task_backends
        self.base: Any = import_module(f"{name}.base")
        self.signals: Any = import_module(f"{name}.signals")
        self.DoesNotExist: Any = import_module(f"{name}.exceptions").TaskResultDoesNotExist
        self.Backend: Any = import_module(f"{name}.backends.base").BaseTaskBackend
        self.normalize: Any = import_module("django.utils.json" if name == "django.tasks" else "django_tasks.utils").normalize_json


_package: Final = functools.cache(Package)


def default() -> Package:
    """Return Django's own package, or the backport before Django 6."""
    try:
        return _package(NAMES[0])
    except ImportError:
        raise ImproperlyConfigured(f"coterie's TaskBackend needs Django 6, not {django.__version__}; or install django-tasks") from None


def of_task(task: object) -> Package | None:
    """Return the package whose `@task` has made an object, or None if it is no task."""
    names = (name for name in NAMES if isinstance(task, getattr(sys.modules.get(f"{name}.base"), "Task", ())))
    return next(map(_package, names), None)


def of_caller() -> Package:
    """Return the package that is creating a backend. Both pass the same arguments."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and len(NAMES) > 1:
        if frame.f_code.co_name == "create_connection" and (name := frame.f_globals.get("__name__")) in NAMES:
            return _package(name)
        frame = frame.f_back
    return default()

"""The names of `django.tasks`, also from its backport."""

import os
from importlib import import_module

import django

PACKAGE = os.environ.get("TASKS_PACKAGE") or ("django.tasks" if django.VERSION >= (6,) else "django_tasks")
api, signals, exceptions = (import_module(PACKAGE + name) for name in ("", ".signals", ".exceptions"))
task = api.task
InvalidTask = getattr(exceptions, "InvalidTask", None) or exceptions.InvalidTaskError

"""`manage.py coterie_worker`, a process that only runs functions."""

from __future__ import annotations

import logging
import sys
from argparse import ArgumentParser
from importlib import import_module
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError

from coterie.cli import output
from coterie.cli.worker import apply_flags, work_until_stopped
from coterie.django.project import cluster
from coterie.logs import FLUSH_TIMEOUT, TextFormatter
from coterie.taskqueue.tasks.options import DEFAULT_QUEUE
from coterie.taskqueue.tasks.worker_settings import WorkerSettings
from coterie.transport import logs


class Command(BaseCommand):
    help = "Run tasks, actors, jobs and topic functions until SIGTERM or Ctrl+C, whatever COTERIE_WORKER says."

    def add_arguments(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        add("--queue", action="append", dest="queues", metavar="NAME", help="Run only the tasks of this queue. May be repeated.")
        add("--task-threads", metavar="N", help="Threads that queues and functions without a concurrency share. Default: 8.")
        add("--processes", metavar="N", help="Child processes for tasks that run in one. Default: 2.")
        add("--max-tasks", metavar="N", help="Replace a child process after this many tasks. Default: never.")
        add("--max-memory", metavar="SIZE", help="Replace a child process that uses more after a task, for example 1GB. Default: never.")

    def handle(self, *args: Any, queues: list[str] | str | None, verbosity: int, **options: Any) -> None:
        if urls := getattr(settings, "ROOT_URLCONF", None):
            import_module(urls)  # views may define functions
        try:
            flags = {name: options.get(name) for name in ("task_threads", "processes", "max_tasks", "max_memory")}
            apply_flags(flags | {"queues": _select([queues] if isinstance(queues, str) else queues) if queues else None})
            cluster._functions.settings = WorkerSettings.of(cluster.config)  # an import may have started the cluster
            _show_log(verbosity)
            work_until_stopped(cluster, "the project")
        except output.CommandError as error:
            raise CommandError(error.message, returncode=error.code) from None
        finally:
            logs.backlog.drain(FLUSH_TIMEOUT)


def _select(names: list[str]) -> list[str]:
    """Return coterie's queues for the flags `--queue`. Raises output.CommandError."""
    of_tasks = {task.options.queue for task in cluster._functions.tasks.values()}
    try:
        from coterie.django import backend
    except ImproperlyConfigured:  # the project has no `django.tasks`
        _require(names, of_tasks)
        return names
    of_django = backend.queues_among(names)
    _require([name for name in names if name not in of_django], of_tasks | backend.known_queues())
    backend.serve_only(names)
    # Flags that name only Django's queues leave the default queue of `@cluster.task` running.
    return [*map(backend.queue_of, names), *([DEFAULT_QUEUE] if of_django.issuperset(names) else [])]


def _require(names: list[str], known: set[str]) -> None:
    for name in names:
        if name not in known:
            raise output.CommandError(f"there is no queue {name!r}; the project's queues: {', '.join(sorted(known)) or 'none'}")


def _show_log(verbosity: int) -> None:
    """Write our log to standard error, unless `settings.LOGGING` handles it."""
    logger = logging.getLogger("coterie")
    if not logger.hasHandlers():
        handler = logging.StreamHandler(sys.stderr)
        handler.setFormatter(TextFormatter())
        logger.addHandler(handler)
        logger.setLevel({0: logging.WARNING, 1: logging.INFO}.get(verbosity, logging.DEBUG))

"""`manage.py coterie_worker`, a process that only runs functions."""

from __future__ import annotations

import logging
import sys
from argparse import ArgumentParser
from importlib import import_module
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError

from coterie.cli import output
from coterie.cli.worker import work_until_stopped
from coterie.django.project import cluster
from coterie.logs import FLUSH_TIMEOUT, TextFormatter
from coterie.transport import logs


class Command(BaseCommand):
    help = "Run tasks, jobs and topic functions until SIGTERM or Ctrl+C, whatever COTERIE_WORKER says."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "--queue",
            action="append",
            dest="queues",
            metavar="NAME",
            help="Of the queues of django.tasks, run only this one. May be repeated.",
        )

    def handle(self, *args: Any, queues: list[str] | None, verbosity: int, **options: Any) -> None:
        if urls := getattr(settings, "ROOT_URLCONF", None):
            import_module(urls)  # views may define functions
        if queues:
            from coterie.django.backend import serve_only

            try:
                serve_only(queues)
            except ValueError as error:
                raise CommandError(str(error), returncode=output.FAILED) from None
        _show_log(verbosity)
        try:
            work_until_stopped(cluster, "the project")
        except output.CommandError as error:
            raise CommandError(error.message, returncode=error.code) from None
        finally:
            logs.backlog.drain(FLUSH_TIMEOUT)


def _show_log(verbosity: int) -> None:
    """Write our log to standard error, unless `settings.LOGGING` handles it."""
    logger = logging.getLogger("coterie")
    if not logger.hasHandlers():
        handler = logging.StreamHandler(sys.stderr)
        handler.setFormatter(TextFormatter())
        logger.addHandler(handler)
        logger.setLevel({0: logging.WARNING, 1: logging.INFO}.get(verbosity, logging.DEBUG))

"""Connects the project's cluster to Django's start."""

from __future__ import annotations

from importlib import import_module
from importlib.util import find_spec

from django.apps import AppConfig
from django.conf import settings
from django.core import checks
from django.utils.module_loading import autodiscover_modules, import_string

from coterie.django import cache_checks, servers, transactions
from coterie.django.project import SWITCHES, cluster, switch

if find_spec("celery") is not None:  # before any `ready`, which may send a task
    import_module("coterie.celery")


class CoterieConfig(AppConfig):
    """Imports the `tasks` module of each app. Starts no node."""

    name = "coterie.django"
    label = "coterie"
    verbose_name = "coterie"

    def ready(self) -> None:
        transactions.install()
        for name in SWITCHES:
            switch(name)  # raises if the setting is invalid
        if not cluster.in_tests():
            servers.watch()
        checks.register(cache_checks.check_options, checks.Tags.caches)
        autodiscover_modules("tasks")
        for alias, params in getattr(settings, "TASKS", {}).items():
            if str(params.get("BACKEND")).startswith("coterie."):  # a worker serves the queues before it has imported any of their tasks
                import_string(params["BACKEND"])(alias, params)

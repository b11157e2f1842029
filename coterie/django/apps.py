"""Connects the project's cluster to Django's start."""

from __future__ import annotations

from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import find_spec

from django.apps import AppConfig
from django.core import checks
from django.utils.module_loading import autodiscover_modules, import_string

from coterie.actors.orm.databases import query_threads
from coterie.django import asgiref_checks, cache_checks, celery_checks, loading, preloads, servers, surroundings, transactions
from coterie.django.options import SWITCHES, our_backends, switch
from coterie.entry_points.after_import import after_import


def _has_celery() -> bool:
    """Return whether Celery is installed. Runs no module of that name."""
    try:
        folders = getattr(find_spec("celery"), "submodule_search_locations", None)
        return bool(folders and PathFinder.find_spec("canvas", folders))  # a project's own package may have `app` and `signals`
    except Exception:  # noqa: BLE001 - a project that uses Celery gets this error from its own import
        return False


def _register_urls() -> None:
    import_module("coterie.entry_points.celery_urls")


# Before any `ready`, which may send a task. A copy of coterie that pip has not installed lacks its entry points.
if _has_celery():
    after_import("kombu", _register_urls)
    import_module("coterie.entry_points.limits_url")


class CoterieConfig(AppConfig):
    """Imports the `tasks` module of each app. Starts no node."""

    name = "coterie.django"
    label = "coterie"
    verbose_name = "coterie"

    def ready(self) -> None:
        transactions.install()
        for name in SWITCHES:
            switch(name)  # raises if the setting is invalid
        query_threads()  # likewise
        cache_checks.refuse_shared_default()
        if loading.in_worker():  # before `watch`, which imports `django.core.wsgi`
            preloads.preload()
        after_import("freezegun", preloads.preload)  # an import under a frozen clock would keep the false classes
        if not (surroundings.runs_tests() and loading.project_cluster().in_tests()):
            after_import("django.test.runner", preloads.preload)  # a script may run tests later, whose mocks an import would keep
            servers.watch()
        checks.register(asgiref_checks.check_version)
        checks.register(cache_checks.check_options, checks.Tags.caches)
        checks.register(cache_checks.check_locations, checks.Tags.caches)
        checks.register(cache_checks.check_sessions, checks.Tags.caches, deploy=True)
        checks.register(cache_checks.mention_sessions, checks.Tags.caches)
        checks.register(celery_checks.check_urls)
        checks.register(celery_checks.check_eager)
        autodiscover_modules("tasks")
        for alias, params in our_backends("TASKS").items():  # a worker serves the queues before it has imported any of their tasks
            import_string(params["BACKEND"])(alias, params)

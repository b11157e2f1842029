"""Makes `coterie://` known to kombu, and imports the adapter if an app names it.

kombu loads this module in the middle of Celery's import, or without Celery. So the hooks into Celery wait for that import.
"""

from __future__ import annotations

import functools
import importlib
import os
from collections.abc import Iterable
from typing import Any, Final

from coterie.actors.host_process.patches import patching
from coterie.entry_points.after_import import after_import

_SETTINGS: Final = ("broker_url", "broker_read_url", "broker_write_url", "result_backend")


def first_url(setting: object) -> str:
    """Return the first URL of a setting that may have several."""
    if isinstance(setting, list | tuple) and setting:
        setting = setting[0]
    return setting.partition(";")[0].strip() if isinstance(setting, str) else ""


def names_coterie(setting: object) -> bool:
    """Return whether the first URL of a setting is coterie's."""
    return first_url(setting).lower().startswith("coterie://")


def _import_if_named(settings: Iterable[object]) -> None:
    if any(names_coterie(each) for each in settings):
        importlib.import_module("coterie.celery")


def _configured(source: Any, **_: Any) -> None:
    _import_if_named(source.get(name) for name in _SETTINGS)


def _created(app: Any) -> None:
    """Look for the URL without `app.conf`, which would load the settings too early."""
    _import_if_named(os.environ.get(f"CELERY_{name.upper()}") for name in _SETTINGS)
    for given in (getattr(app, "_preconf", None), getattr(app, "_config_source", None)):
        if type(given) is dict:  # `isinstance` would load Django's lazy settings
            _configured(given)
    app.on_after_configure.connect(_configured)


def _beat_starts(sender: Any, **_: Any) -> None:
    if setting := sender.app.conf.get("coterie_beat"):  # it works with any broker
        importlib.import_module("coterie.celery.beat").run_one(sender, setting)


@patching("celery.Celery", "rpc:// needs `import coterie.celery`, and a forked child sends its first task slowly")
def _watch_apps() -> None:
    from celery.app.base import Celery
    from celery.signals import beat_init

    beat_init.connect(_beat_starts)
    on_init = Celery.on_init
    get_backend = Celery._get_backend

    @functools.wraps(on_init)
    def watched_init(app: Any) -> None:
        on_init(app)
        _created(app)

    @functools.wraps(get_backend)
    def watched_backend(app: Any) -> Any:
        _import_if_named([app.conf.broker_write_url, app.conf.result_backend])  # they may have changed since they were loaded
        return get_backend(app)

    Celery.on_init = watched_init
    Celery._get_backend = watched_backend


with patching("kombu.TRANSPORT_ALIASES", "Celery doesn't know the broker coterie://"):
    from kombu.transport import TRANSPORT_ALIASES

    TRANSPORT_ALIASES["coterie"] = "coterie.celery.transport:Transport"

after_import("celery.app.base", _watch_apps)

"""System checks for settings that name coterie, but that Celery doesn't follow.

They look only at an app that the project has created, and connect to nothing.
"""

from __future__ import annotations

import os
import sys
from typing import Any, Final

from django.conf import settings
from django.core import checks

# For each setting of Celery: the names that projects give it, and its name for an app without a namespace.
_SETTINGS: Final = {
    "broker_url": (("CELERY_BROKER_URL", "BROKER_URL"), "BROKER_URL"),
    "result_backend": (("CELERY_RESULT_BACKEND", "RESULT_BACKEND"), "CELERY_RESULT_BACKEND"),
}


def check_urls(**_: Any) -> list[checks.CheckMessage]:
    """Report each setting with `coterie://` that Celery ignores."""
    if not (apps := _apps()):
        return []
    from coterie.entry_points.celery_urls import names_coterie  # only now, because it needs kombu

    found: list[checks.CheckMessage] = []
    for key, (usual, plain) in _SETTINGS.items():
        names = dict.fromkeys([*usual, *(_name_for(app, key, plain) for app in apps)])
        if not (given := [name for name in names if names_coterie(getattr(settings, name, None))]):
            continue
        try:
            is_used = any(_may_use_coterie(app, key) for app in apps)
        except Exception:  # noqa: BLE001, S112 - Celery reports invalid settings itself, and other commands must still run
            continue
        if not is_used:  # the message omits the other URL, which may have a password
            text = f"{given[0]} names coterie, but Celery uses another {key}."
            found.append(checks.Info(text, hint=_hint(key, _name_for(apps[0], key, plain), given), id="coterie.I103"))
    return found


def check_eager(**_: Any) -> list[checks.CheckMessage]:
    """Report an app whose broker is coterie, but whose tasks bypass it."""
    if (app := next(filter(_bypasses_coterie, _apps()), None)) is None:
        return []
    text = "Celery's broker is coterie, but task_always_eager is on. Each task runs in its caller, and none reaches the broker."
    name = _name_for(app, "task_always_eager", "CELERY_ALWAYS_EAGER")
    hint = f"To use the broker, set {name} = False. If the app's own code or configuration sets the option, change it there."
    return [checks.Info(text, hint=hint, id="coterie.I104")]


def _bypasses_coterie(app: Any) -> bool:
    from coterie.entry_points.celery_urls import names_coterie

    try:
        conf = _configuration(app)
        return conf is not None and bool(conf.task_always_eager) and names_coterie(conf.broker_write_url)
    except Exception:  # noqa: BLE001 - as in `check_urls`
        return False


def _apps() -> list[Any]:
    """Return the project's apps, without the one that Celery creates as a fallback."""
    apps = getattr(sys.modules.get("celery._state"), "_apps", ())
    return sorted((app for app in apps if app.main != "default" or app.set_as_current), key=lambda app: str(app.main))


def _name_for(app: Any, key: str, plain: str) -> str:
    return f"{app.namespace.rstrip('_')}_{key}".upper() if app.namespace else plain


def _may_use_coterie(app: Any, key: str) -> bool:
    from coterie.entry_points.celery_urls import names_coterie

    if (conf := _configuration(app)) is None:
        return True
    urls = [conf.broker_read_url, conf.broker_write_url] if key == "broker_url" else [app.backend_cls or conf.result_backend]
    return all(map(names_coterie, urls))


def _configuration(app: Any) -> Any:
    """Return an app's settings, or None if only the application's code can tell.

    The first read of `app.conf` runs the application's hooks, which may need tables that `migrate` has yet to create.
    """
    from celery.app.utils import detect_settings
    from celery.utils.collections import force_mapping

    if app.configured:
        return app.conf
    source = app._config_source or os.environ.get("CELERY_CONFIG_MODULE")
    reads_django = source is settings or source in ("django.conf:settings", "django.conf.settings")
    if (source and not reads_django) or app._pending_defaults or app.on_configure.receivers:
        return None
    return detect_settings(force_mapping(settings) if reads_django else None, app._preconf, app._preconf_set_by_auto, app.namespace)


def _hint(key: str, read: str, given: list[str]) -> str:
    if os.environ.get(variable := f"CELERY_{key.upper()}"):
        return f"The environment variable {variable} overrides the settings. Change or remove it."
    if read not in given:
        return f"This Celery app reads {read}, if it reads Django's settings. Set that to the same URL."
    others = ", and any broker_read_url or broker_write_url" if key == "broker_url" else ""
    return f"Let the Celery app read Django's settings. Remove the URL that its own code sets{others}."

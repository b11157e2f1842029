"""System checks for projects that use coterie's cache.

Most unused settings are left over from another backend. This module doesn't import the backend, which many projects don't use.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any, Final

from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

_KEYS: Final = frozenset(
    {"BACKEND", "LOCATION", "OPTIONS", "TIMEOUT", "timeout", "KEY_PREFIX", "VERSION", "KEY_FUNCTION", "REVERSE_KEY_FUNCTION"}
)
# Applications set these for django-redis, often out of their users' reach. They only say how to talk to Redis.
_HARMLESS: Final = frozenset({"CLIENT_CLASS", "PARSER_CLASS", "CONNECTION_POOL_CLASS", "REDIS_CLIENT_CLASS", "REDIS_CLIENT_KWARGS"})
_OPTIONS: Final = _HARMLESS | {"IGNORE_EXCEPTIONS", "CONNECTION_POOL_KWARGS"}
_IGNORE: Final = 'Set "OPTIONS": {"IGNORE_EXCEPTIONS": True} in the entry of CACHES.'
_SIZE: Final = 'Remove it. COTERIE = {"CACHE_SIZE": ...} limits the cache.'
_TIMEOUT: Final = 'Remove it. COTERIE = {"REQUEST_TIMEOUT": ...} limits the wait for a change.'
_HINTS: Final = {
    "IGNORE_EXCEPTIONS": _IGNORE,
    "IGNORE_EXC": _IGNORE,  # of pymemcache
    "DB": 'Keep caches apart by their LOCATION, such as "coterie:///1".',
    "MAX_ENTRIES": _SIZE,
    "CULL_FREQUENCY": _SIZE,
    "SOCKET_TIMEOUT": _TIMEOUT,
    "SOCKET_CONNECT_TIMEOUT": _TIMEOUT,
}


def check_options(**_: Any) -> list[checks.CheckMessage]:
    """Warn of each setting of coterie's caches that has no effect."""
    ours = {alias: params for alias, params in settings.CACHES.items() if _is_ours(params.get("BACKEND"))}
    found = [warning for alias, params in ours.items() for warning in _unused(alias, params)]
    if getattr(settings, "DJANGO_REDIS_IGNORE_EXCEPTIONS", False):
        for alias, params in ours.items():
            if "IGNORE_EXCEPTIONS" not in params.get("OPTIONS", {}):
                found.append(_warning(f"For CACHES[{alias!r}], DJANGO_REDIS_IGNORE_EXCEPTIONS", _IGNORE))
    return found


def refuse_shared_default() -> None:
    """Raise ImproperlyConfigured if an entry without a LOCATION shares its cache."""
    # Most projects need no import of a backend for this.
    others = [each for each in settings.CACHES.values() if not str(each.get("BACKEND")).startswith("django.")]
    if len(others) < 2 or all(each.get("LOCATION") for each in others):
        return
    for same in _aliases_by_cache():
        if len(same) > 1 and not all(settings.CACHES[alias].get("LOCATION") for alias in same):
            raise ImproperlyConfigured(
                f"CACHES: without a LOCATION, {' and '.join(map(repr, same))} are one cache, and would read and clear each other's keys; "
                'give each its own LOCATION, such as its alias, or give all "LOCATION": "django" to keep sharing'
            )


def _aliases_by_cache() -> list[list[str]]:
    aliases: dict[str, list[str]] = {}
    for alias, params in settings.CACHES.items():
        if _is_ours(params.get("BACKEND")):
            from coterie.django.cache_locations import name_in  # `_is_ours` has imported it

            with contextlib.suppress(ImproperlyConfigured):  # the backend reports that
                aliases.setdefault(name_in(params.get("LOCATION", "")), []).append(alias)
    return list(aliases.values())


def check_locations(**_: Any) -> list[checks.CheckMessage]:
    """Warn of entries of CACHES that name the same cache."""
    return [
        checks.Warning(
            f"The CACHES {' and '.join(map(repr, same))} are one cache, so clear() on one empties all, whatever their KEY_PREFIX.",
            hint="Give each its own LOCATION, such as its alias.",
            id="coterie.W106",
        )
        for same in _aliases_by_cache()
        if len(same) > 1
    ]


def check_sessions(**_: Any) -> list[checks.CheckMessage]:
    """Warn if sessions live only in coterie's cache."""
    backend = settings.CACHES.get(settings.SESSION_CACHE_ALIAS, {}).get("BACKEND")
    if not (_is_ours(backend) and _inherits(f"{settings.SESSION_ENGINE}.SessionStore", "django.contrib.sessions.backends.cache")):
        return []
    text = "Sessions live only in coterie's cache, so a crash of its node logs everybody out, and a full cache drops sessions."
    hint = 'Set SESSION_ENGINE = "django.contrib.sessions.backends.cached_db", which also stores them in the database.'
    return [checks.Warning(text, hint=hint, id="coterie.W102")]


def mention_sessions(**_: Any) -> list[checks.CheckMessage]:
    """Like `check_sessions`, at a level that fails no ordinary check."""
    try:
        warnings = check_sessions()
    except Exception:  # noqa: BLE001 - importing the engine has failed, which must not stop commands that need no sessions
        return []
    return [checks.Info(each.msg, hint=each.hint, id="coterie.I102") for each in warnings if not each.is_silenced()]


def _is_ours(backend: object) -> bool:
    return isinstance(backend, str) and not backend.startswith("django.") and _inherits(backend, "coterie.django.cache")


def _inherits(path: str, module: str) -> bool:
    """Return whether the class with a path, or one of its bases, is from a module."""
    try:
        bases = getattr(import_string(path), "__mro__", ())
    except ImportError:  # Django reports that
        return False
    return any(base.__module__ == module for base in bases)


def _unused(alias: str, params: Mapping[str, Any]) -> Iterator[checks.CheckMessage]:
    places = ((f"CACHES[{alias!r}]", params, _KEYS), (f"CACHES[{alias!r}]['OPTIONS']", params.get("OPTIONS", {}), _OPTIONS))
    for place, given, used in places:
        for name in given:
            if name not in used and given[name] not in (None, ""):  # only its name, since the value may be a password
                yield _warning(f"{place}[{name!r}]", _HINTS.get(str(name).upper(), "Remove it."))


def _warning(setting: str, hint: str) -> checks.CheckMessage:
    return checks.Warning(f"{setting} has no effect with coterie.django.Cache.", hint=hint, id="coterie.W101")

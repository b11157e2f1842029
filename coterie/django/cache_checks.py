"""A system check for settings that coterie's cache accepts but doesn't use.

Most of them are left over from another backend. This module doesn't import the backend, which many projects don't use.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from django.conf import settings
from django.core import checks
from django.utils.module_loading import import_string

_KEYS: Final = frozenset({"BACKEND", "LOCATION", "OPTIONS", "TIMEOUT", "timeout", "KEY_PREFIX", "VERSION", "KEY_FUNCTION"})
_OPTIONS: Final = frozenset({"IGNORE_EXCEPTIONS"})
_IGNORE: Final = 'Set "OPTIONS": {"IGNORE_EXCEPTIONS": True} in the entry of CACHES.'
_SIZE: Final = 'Remove it. COTERIE = {"CACHE_SIZE": ...} limits the cache.'
_TIMEOUT: Final = 'Remove it. COTERIE = {"REQUEST_TIMEOUT": ...} limits the wait for a change.'
_HINTS: Final = {
    "IGNORE_EXCEPTIONS": _IGNORE,
    "IGNORE_EXC": _IGNORE,  # of pymemcache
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


def _is_ours(backend: object) -> bool:
    if not isinstance(backend, str) or backend.startswith("django."):
        return False
    try:
        bases = getattr(import_string(backend), "__mro__", ())
    except ImportError:  # Django reports that
        return False
    return any(base.__module__ == "coterie.django.cache" for base in bases)


def _unused(alias: str, params: Mapping[str, Any]) -> Iterator[checks.CheckMessage]:
    places = ((f"CACHES[{alias!r}]", params, _KEYS), (f"CACHES[{alias!r}]['OPTIONS']", params.get("OPTIONS", {}), _OPTIONS))
    for place, given, used in places:
        for name in given:
            if name not in used:  # only its name, since the value may be a password
                yield _warning(f"{place}[{name!r}]", _HINTS.get(str(name).upper(), "Remove it."))


def _warning(setting: str, hint: str) -> checks.CheckMessage:
    return checks.Warning(f"{setting} has no effect with coterie.django.Cache.", hint=hint, id="coterie.W101")

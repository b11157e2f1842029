"""Reads the project's settings, without importing the cluster."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

ON_COMMIT: Final = "on_commit"
EAGER: Final = "eager"
EAGER_PROPAGATES: Final = "eager_propagates"
SWITCHES: Final = (ON_COMMIT, EAGER, EAGER_PROPAGATES)  # the keys of `settings.COTERIE` that are no fields of `Config`


def has_channel_layer() -> bool:
    """Return whether the project uses coterie's layer for Channels."""
    return bool(channel_layers())


def channel_layers() -> list[str]:
    return [layer["BACKEND"] for layer in our_backends("CHANNEL_LAYERS").values()]


def our_backends(setting: str) -> dict[str, Mapping[str, Any]]:
    """Return the entries of a setting whose `BACKEND` is coterie's, by alias."""
    given = getattr(settings, setting, None)
    entries = given.items() if isinstance(given, Mapping) else ()  # the project may use the name for something else
    return {alias: entry for alias, entry in entries if isinstance(entry, Mapping) and str(entry.get("BACKEND")).startswith("coterie.")}


def switch(name: str) -> bool:
    """Return one of `SWITCHES`. Raises ImproperlyConfigured."""
    value = lower_keys("COTERIE", getattr(settings, "COTERIE", {})).get(name, name == ON_COMMIT)
    if not isinstance(value, bool):
        raise ImproperlyConfigured(f"settings.COTERIE: {name.upper()} must be True or False, got {value!r:.80}")
    return value


def lower_keys(name: str, given: object) -> dict[str, Any]:
    """Return a setting with keys in lower case. Django's own have upper case."""
    if not isinstance(given, Mapping):
        raise ImproperlyConfigured(f"settings.{name} must be a dict, got a {type(given).__name__}")
    return {str(key).lower(): value for key, value in given.items()}

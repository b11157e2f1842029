"""Reads the name of a cache from its `LOCATION`."""

from __future__ import annotations

import re
from typing import Final

from django.core.exceptions import ImproperlyConfigured

from coterie.actors.errors import InvalidRequest
from coterie.mesh.cache.bounds import checked_name

DEFAULT_NAME: Final = "django"


def name_in(location: object) -> str:
    """Return the name of the cache for a `LOCATION`."""
    if isinstance(location, (list, tuple)) and len(location) == 1:
        (location,) = location
    if isinstance(location, str) and "://" in location:
        url = re.fullmatch(r"coterie://(?:localhost)?(?:/+([^?#@:]*?)/*)?", location.strip(), re.IGNORECASE)
        if url is None:  # it may contain a password, so don't quote it
            raise ImproperlyConfigured(
                "CACHES: the LOCATION of coterie.django.Cache is another URL than coterie:// or coterie:///name; use one of these, without host or options"
            )
        location = url[1]
    try:
        return checked_name(location or DEFAULT_NAME)
    except InvalidRequest as error:
        raise ImproperlyConfigured(f"CACHES: LOCATION: {error}") from None

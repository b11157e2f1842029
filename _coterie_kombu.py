"""The entry point that kombu loads at its import, which makes `coterie://` known.

kombu has entry points only for serializers, and an error in one breaks every program that uses kombu.
So this module lies outside the package, which can't be imported on Windows, or where another module has its name.
"""

import contextlib
import importlib

with contextlib.suppress(ImportError):
    importlib.import_module("coterie.entry_points.celery_urls")
    importlib.import_module("coterie.entry_points.limits_url")

SERIALIZER = (None, None, "application/x-coterie")  # it has no encoder and no decoder

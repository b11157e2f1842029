"""Makes `coterie://` known to `limits`, if the program ever imports that.

`limits` has no entry points, so kombu's entry point and the adapters for Celery and Flask import this module.
"""

from __future__ import annotations

import importlib
from typing import Any

from coterie.actors.host_process.patches import patching
from coterie.entry_points.after_import import after_import


def _storage(uri: str, **options: Any) -> Any:
    return importlib.import_module("coterie.limits").FixedWindowStorage(uri, **options)


@patching("limits.storage.SCHEMES", "rate limits in coterie:// need `import coterie.limits`")
def _register() -> None:
    importlib.import_module("limits.storage").SCHEMES.setdefault("coterie", _storage)


after_import("limits.storage", _register)

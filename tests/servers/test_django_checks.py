"""`check --deploy` warns of sessions that only coterie's cache has."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import django
from django.conf import settings
from django.core.checks import run_checks

caches = {"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}, "ours": {"BACKEND": "coterie.django.Cache"}}
settings.configure(INSTALLED_APPS=["coterie.django"], CACHES=caches)
django.setup()

def warnings(engine, alias="ours", deploy=True):
    settings.SESSION_ENGINE = engine
    settings.SESSION_CACHE_ALIAS = alias
    return [each for each in run_checks(include_deployment_checks=deploy) if each.id.startswith("coterie.")]

ENGINES = "django.contrib.sessions.backends."
(warning,) = warnings(ENGINES + "cache")
assert warning.id == "coterie.W102" and ENGINES + "cached_db" in warning.hint
assert warnings("subclass") == [warning]
assert warnings(ENGINES + "cache", deploy=False) == []
for alias in ("default", "missing"):
    assert warnings(ENGINES + "cache", alias) == []
for engine in ("cached_db", "db", "signed_cookies", "missing"):
    assert warnings(ENGINES + engine) == []
"""


def test_only_sessions_that_a_crash_would_end_get_a_warning(tmp_path: Path) -> None:
    (tmp_path / "subclass.py").write_text("from django.contrib.sessions.backends import cache\nclass SessionStore(cache.SessionStore): ...")
    ran = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")

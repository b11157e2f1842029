"""Django's checks report sessions that only the cache has, and URLs that Celery ignores."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import sys, django
from django.conf import settings
from django.core.checks import INFO, run_checks

caches = {"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}, "ours": {"BACKEND": "coterie.django.Cache"}}
settings.configure(INSTALLED_APPS=["coterie.django"], CACHES=caches)
django.setup()

def warnings(engine, alias="ours", deploy=True):
    settings.SESSION_ENGINE = engine
    settings.SESSION_CACHE_ALIAS = alias
    found = run_checks(include_deployment_checks=deploy)
    return sorted((each for each in found if each.id.startswith("coterie.")), key=lambda each: each.level)

ENGINES = "django.contrib.sessions.backends."
info, warning = warnings(ENGINES + "cache")
assert warning.id == "coterie.W102" and ENGINES + "cached_db" in warning.hint
assert warnings("subclass") == [info, warning]
assert warnings(ENGINES + "cache", deploy=False) == [info]
assert (info.id, info.level, info.hint) == ("coterie.I102", INFO, warning.hint)
for alias in ("default", "missing"):
    assert warnings(ENGINES + "cache", alias) == []
for engine in ("cached_db", "db", "signed_cookies", "missing"):
    assert warnings(ENGINES + engine) == []
settings.SILENCED_SYSTEM_CHECKS = ["coterie.W102"]
assert warnings(ENGINES + "cache", deploy=False) == []
assert "celery" not in sys.modules
"""
CELERY = """
import os, django
from django.conf import settings
from django.core.checks import INFO, run_checks
from django.test import override_settings

settings.configure(INSTALLED_APPS=["coterie.django"])
django.setup()
from celery import Celery, current_app
OURS, OTHER = "coterie://", "memory://:password@"

def hints(namespace=None, own={}, **given):
    with override_settings(**given), Celery("shop") as app:
        app.config_from_object("django.conf:settings", namespace=namespace)
        app.conf.update(own)
        found = run_checks()
        assert not app.configured  # that would run the application's hooks
        assert app.conf.task_default_queue and app.configured and run_checks() == found
    assert all((each.id, each.level) == ("coterie.I103", INFO) and "password" not in str(each) for each in found)
    return " ".join(each.hint for each in found)

with override_settings(CELERY_BROKER_URL=OURS):
    assert current_app.main == "default" and run_checks() == []
assert "reads BROKER_URL" in hints(CELERY_BROKER_URL=OURS, BROKER_URL=OTHER)
assert "reads CELERY_BROKER_URL" in hints("CELERY", CELERY_BROKER_URL=OTHER, BROKER_URL=OURS)
assert "reads SHOP_RESULT_BACKEND" in hints("SHOP", CELERY_RESULT_BACKEND=OURS, SHOP_RESULT_BACKEND=OTHER)
assert "broker_write_url" in hints("CELERY", CELERY_BROKER_URL=OURS, CELERY_BROKER_WRITE_URL=OTHER)
assert "its own code" in hints(own={"broker_url": OTHER}, BROKER_URL=OURS)
assert hints(BROKER_URL=OURS, CELERY_RESULT_BACKEND=OURS) == hints("CELERY", CELERY_BROKER_URL=[OURS]) == hints(BROKER_URL=OTHER) == ""
os.environ["CELERY_BROKER_URL"] = OTHER
assert "environment variable CELERY_BROKER_URL" in hints("CELERY", CELERY_BROKER_URL=OURS)
"""


def test_a_url_that_celery_ignores_is_reported_with_its_remedy(tmp_path: Path) -> None:
    ran = subprocess.run([sys.executable, "-c", CELERY], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")


def test_only_sessions_that_a_crash_would_end_get_a_warning(tmp_path: Path) -> None:
    (tmp_path / "subclass.py").write_text("from django.contrib.sessions.backends import cache\nclass SessionStore(cache.SessionStore): ...")
    ran = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")

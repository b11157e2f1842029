"""Django's checks report sessions that only the cache has, and a broker that Celery doesn't use."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

from tests.support.processes.commands import ROOT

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
from django.apps import apps
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured
for location in "", "coterie://":
    settings.CACHES["pages"] = {"BACKEND": "coterie.django.Cache", "LOCATION": location}
    for refused in apps.get_app_config("coterie").ready, lambda: caches.create_connection("ours"):
        try:
            refused()
        except ImproperlyConfigured as error:
            assert "'ours' and 'pages' are one cache" in str(error)
        else:
            raise AssertionError("two caches share their keys")
settings.CACHES["ours"]["LOCATION"] = "django"
for location, ids in ("coterie:///django", ["coterie.W106"]), ("pages", []):
    settings.CACHES["pages"] = {"BACKEND": "coterie.django.Cache", "KEY_PREFIX": "pages", "LOCATION": location}
    assert [each.id for each in warnings(ENGINES + "db") if "'ours' and 'pages'" in each.msg] == ids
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

def hints(namespace=None, own={}, note="coterie.I103", **given):
    with override_settings(**given), Celery("shop") as app:
        app.config_from_object("django.conf:settings", namespace=namespace)
        app.conf.update(own)
        found = run_checks()
        assert not app.configured  # that would run the application's hooks
        assert app.conf.task_default_queue and app.configured and run_checks() == found
    assert all((each.id, each.level) == (note, INFO) and "password" not in str(each) for each in found)
    return " ".join(each.hint for each in found)

with override_settings(CELERY_BROKER_URL=OURS):
    assert current_app.main == "default" and run_checks() == []
assert "reads BROKER_URL" in hints(CELERY_BROKER_URL=OURS, BROKER_URL=OTHER)
assert "reads CELERY_BROKER_URL" in hints("CELERY", CELERY_BROKER_URL=OTHER, BROKER_URL=OURS)
assert "reads SHOP_RESULT_BACKEND" in hints("SHOP", CELERY_RESULT_BACKEND=OURS, SHOP_RESULT_BACKEND=OTHER)
assert "broker_write_url" in hints("CELERY", CELERY_BROKER_URL=OURS, CELERY_BROKER_WRITE_URL=OTHER)
assert "its own code" in hints(own={"broker_url": OTHER}, BROKER_URL=OURS)
assert hints(BROKER_URL=OURS, CELERY_RESULT_BACKEND=OURS) == hints("CELERY", CELERY_BROKER_URL=[OURS]) == hints(BROKER_URL=OTHER) == ""
EAGER = "coterie.I104"
assert "CELERY_TASK_ALWAYS_EAGER = False" in hints("CELERY", note=EAGER, CELERY_BROKER_URL=OURS, CELERY_TASK_ALWAYS_EAGER=True)
assert "CELERY_ALWAYS_EAGER = False" in hints(note=EAGER, BROKER_URL=OURS, CELERY_ALWAYS_EAGER=True)
assert "own code" in hints(own={"broker_url": OURS, "task_always_eager": True}, note=EAGER)
assert hints("CELERY", CELERY_BROKER_URL=OTHER, CELERY_TASK_ALWAYS_EAGER=True) == ""
assert hints("CELERY", CELERY_BROKER_URL=OURS, CELERY_TASK_ALWAYS_EAGER=False) == ""
os.environ["CELERY_BROKER_URL"] = OTHER
assert "environment variable CELERY_BROKER_URL" in hints("CELERY", CELERY_BROKER_URL=OURS)
"""
SHOP = """
INSTALLED_APPS = []
CELERY_TASK_ALWAYS_EAGER = True
CACHES = {"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": "redis://cache/0", "TIMEOUT": 604800, "KEY_PREFIX": "shop"}}
CACHES["default"]["OPTIONS"] = {"CLIENT_CLASS": "django_redis.client.DefaultClient"}
"""
TEMPLATE = """
import os, django
os.environ["DJANGO_SETTINGS_MODULE"] = "shop.with_coterie"
django.setup()
from celery import Celery
from django.core.cache import caches
from django.core.checks import run_checks
from coterie.django import Cache

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
assert (app.conf.broker_url, app.conf.task_always_eager, run_checks()) == ("coterie://", False, [])
cache = caches["default"]
assert (type(cache), cache.default_timeout, cache.key_prefix) == (Cache, 604800, "shop")
"""


def test_a_url_that_celery_ignores_is_reported_with_its_remedy(tmp_path: Path) -> None:
    ran = subprocess.run([sys.executable, "-c", CELERY], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")


def test_the_manuals_settings_module_uses_the_broker_and_keeps_the_caches_settings(tmp_path: Path) -> None:
    page = (ROOT / "docs/reference/applications.md").read_text()
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/settings.py").write_text(SHOP)
    (tmp_path / "shop/with_coterie.py").write_text(re.findall(r"from shop.settings import [^`]*", page)[0])
    ran = subprocess.run([sys.executable, "-c", TEMPLATE], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")


def test_only_sessions_that_a_crash_would_end_get_a_warning(tmp_path: Path) -> None:
    (tmp_path / "subclass.py").write_text("from django.contrib.sessions.backends import cache\nclass SessionStore(cache.SessionStore): ...")
    ran = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")


ASGIREF = """
import asgiref, django
from django.conf import settings
from django.core.management import call_command

settings.configure(INSTALLED_APPS=["coterie.django"])
django.setup()
for asgiref.__version__ in ("3.6.0", "3.7.2", "3.8.1", "3.10.0", "4.0a1"):
    call_command("check")
"""


def test_an_old_asgiref_gets_a_warning_and_no_error() -> None:
    done = subprocess.run([sys.executable, "-c", ASGIREF], cwd=ROOT, capture_output=True, text=True, check=True)
    assert re.findall(r"\(coterie\.W105\) With asgiref (\S+),", done.stderr) == ["3.6.0", "3.7.2"]

"""A project from `wagtail start` that differs only in its settings."""

from __future__ import annotations

import contextlib
import os
import re
import signal
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path

import httpx
import pytest

from tests.support.django_project import PATIENCE, Project
from tests.support.ports import free_port
from tests.support.postgres import postgres  # noqa: F401 - a fixture
from tests.support.processes.programs import printed_in
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not find_spec("wagtail"), reason="needs the extra `wagtail-tests`"),
]

PAGES = 30
SETTINGS = """
INSTALLED_APPS += ["coterie.django", "django.contrib.postgres"]
TASKS = {"default": {"BACKEND": "coterie.django.TaskBackend"}}
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop", "HOST": "127.0.0.1", "PORT": %d}}
COTERIE = {"REQUEST_TIMEOUT": 60}
"""
PREPARE = """
from django.contrib.auth.models import User
from django.core.management import call_command
from wagtail.models import Site
call_command("migrate", verbosity=0)
User.objects.create_superuser("editor", password="made up")
print(Site.objects.get().root_page_id)
"""
COUNT = """
from coterie.django import cluster
from coterie.testing import wait_for_tasks
wait_for_tasks(cluster, 120)
(queue,) = cluster.status().tasks
print(queue.succeeded, queue.failed)
"""


def submit(editor: httpx.Client, path: str, **fields: str) -> str:
    """Send a form of the admin, and return the address to which it redirects."""
    answer = editor.post(path, data={"csrfmiddlewaretoken": editor.cookies["csrftoken"], **fields})
    assert answer.status_code == 302, answer.text[:2000]
    return answer.headers["location"]


def test_no_task_fails_and_search_finds_every_text(tmp_path: Path, postgres, request: pytest.FixtureRequest) -> None:  # noqa: F811
    project, port = Project(tmp_path), free_port()
    project.environment["DJANGO_SETTINGS_MODULE"] = "mysite.settings.dev"
    project.run("wagtail", "start", "mysite", ".", DJANGO_SETTINGS_MODULE="")
    with (tmp_path / "mysite" / "settings" / "base.py").open("a") as settings:
        settings.write(SETTINGS % postgres[0])

    @request.addfinalizer
    def end_node() -> None:
        with contextlib.suppress(ProcessLookupError):
            if node := project.node:
                os.kill(node, signal.SIGKILL)

    def shell(code: str) -> list[int]:
        return [int(word) for word in project.manage("shell", "-v0", "-c", code, patience=400).splitlines()[-1].split()]

    def create_and_edit(number: int) -> None:
        page = {"slug": f"page-{number}", "comments-TOTAL_FORMS": "0", "comments-INITIAL_FORMS": "0"}
        edit = submit(editor, f"/admin/pages/add/home/homepage/{home}/", title=f"draft{number}x", **page)
        submit(editor, edit, title=f"final{number}x", **page, **{"action-publish": "action-publish"})

    def found(text: str) -> list[str]:
        return re.findall(r">(\w+\d+x)</a>", editor.get("/search/", params={"query": text}).text)

    (home,) = shell(PREPARE)
    editor = httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=PATIENCE)
    with editor, project.start(f"gunicorn --workers 3 --timeout 120 --bind 127.0.0.1:{port} mysite.wsgi"):
        eventually(lambda: "Listening at" in printed_in(tmp_path), "gunicorn listens", within=PATIENCE)
        editor.get("/admin/login/")
        submit(editor, "/admin/login/", username="editor", password="made up")
        for number in range(PAGES):  # one at a time, because concurrent inserts break Wagtail's tree of pages
            create_and_edit(number)
        succeeded, failed = shell(COUNT)
        print(f"{succeeded} tasks succeeded")
        assert failed == 0 and succeeded >= 2 * PAGES
        with ThreadPoolExecutor(3) as pool:
            assert list(pool.map(found, (f"final{n}x" for n in range(PAGES)))) == [[f"final{n}x"] for n in range(PAGES)]
    assert "Traceback" not in printed_in(tmp_path)
    tests = project.manage("test", "--noinput", patience=400)
    assert "\nOK" in tests and "Traceback" not in tests, tests

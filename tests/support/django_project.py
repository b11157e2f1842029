"""A project from `django-admin startproject`, with the app in `django_app`."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.lines import complete_lines
from tests.support.processes.nodes import node_of
from tests.support.processes.programs import printed_in, running
from tests.support.waiting import eventually

PATIENCE = 120
PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
SETTINGS = """
INSTALLED_APPS += ["coterie.django", "shop"]
TASKS = {"default": {"BACKEND": "coterie.django.TaskBackend", "QUEUES": ["default", "mail"], "OPTIONS": {"GRACE": 100}}}
COTERIE = {"REQUEST_TIMEOUT": 60, "LINGER": 100}
DATABASES["other"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "other.sqlite3"}
ROOT_URLCONF = "shop.urls"
STATIC_ROOT = BASE_DIR / "static"
"""


class Project:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        imports = os.pathsep.join(filter(None, (str(directory), os.environ.get("PYTHONPATH"))))
        self.environment = {"PATH": PATH, "DJANGO_SETTINGS_MODULE": "mysite.settings", "PYTHONPATH": imports, "PYTEST_ADDOPTS": ""}

    def run(self, *command: str, code: int = 0, cwd: Path | None = None, patience: float = PATIENCE, **variables: str) -> str:
        environment = os.environ | self.environment | variables
        done = subprocess.run(command, cwd=cwd or self.directory, env=environment, capture_output=True, timeout=patience, check=False)
        output = (done.stderr + done.stdout).decode(errors="replace")
        assert done.returncode == code, output[-20_000:]
        return output

    def manage(self, *arguments: str, **more) -> str:
        return self.run("python", "manage.py", *arguments, **more)

    def shell(self, code: str) -> str:
        return self.manage("shell", "-v0", "-c", f"from shop.tasks import *; {code}").splitlines()[-1]

    def start(self, command: str, **variables: str):
        return running(self.directory, *command.split(), **self.environment, **variables)

    def ran(self) -> list[tuple[str, int]]:
        """Return what the functions have noted, with their process ids."""
        return [(line.rsplit(" ", 1)[0], int(line.split()[-1])) for line in complete_lines(self.directory / "ran")]

    def served(self) -> set[str]:
        """Return the tasks that a worker has named at its start."""
        return set(printed_in(self.directory).partition("(tasks: ")[2].partition(";")[0].split(", "))

    def await_runs(self, *labels: str) -> None:
        eventually(lambda: set(labels) <= set(dict(self.ran())), f"the runs of {labels}", within=PATIENCE)

    @property
    def node(self) -> int:
        return node_of(self.directory / ".coterie")


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    if not (find_spec("django.tasks") or find_spec("django_tasks")):
        pytest.skip("needs Django 6, or django-tasks from the extra `dev`")
    subprocess.run([sys.executable, "-m", "django", "startproject", "mysite", str(tmp_path)], check=True)
    shutil.copytree(Path(__file__).with_name("django_app"), tmp_path / "shop")
    with (tmp_path / "mysite" / "settings.py").open("a") as settings:
        settings.write(SETTINGS)
    made = Project(tmp_path)
    yield made
    if node := made.node:
        with contextlib.suppress(ProcessLookupError):
            os.kill(node, signal.SIGKILL)

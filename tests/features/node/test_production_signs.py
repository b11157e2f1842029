"""Production starts no node in the default directory, which the next deploy would lose."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie import Cluster
from tests.support.ports import free_entry
from tests.support.processes.scripts import run_script

pytestmark = pytest.mark.usefixtures("forked_nodes")

PLAIN = "import coterie\ncluster = coterie.Cluster.from_env(request_timeout=60{})\n"
DJANGO = """
import django.conf
django.conf.settings.configure(DEBUG={debug}, INSTALLED_APPS=["coterie.django"], COTERIE=dict(REQUEST_TIMEOUT=60, {more}), BASE_DIR=".")
django.setup()
from coterie.django import cluster
"""
ASYNC = """
import asyncio, coterie
async def main():
    async with coterie.AsyncCluster.from_env():
        pass
asyncio.run(main())
"""
PUBLISH = "print(cluster.publish('t', b'').seq)\n"
KUBERNETES = {"KUBERNETES_SERVICE_HOST": "kubernetes.invalid"}
DYNO = {"DYNO": "web.1"}


def run(folder: Path, source: str, variables: dict[str, str]):
    return run_script(f"import os\nos.environ.update({variables})\n{source}", cwd=folder)


@pytest.mark.parametrize(
    ("source", "variables", "sign"),
    [
        (PLAIN.format("") + PUBLISH, KUBERNETES, "KUBERNETES_SERVICE_HOST"),
        (PLAIN.format(", isolation='thread'") + PUBLISH, DYNO | {"COTERIE_DEVELOPMENT": "false"}, "DYNO"),
        (ASYNC, DYNO, "DYNO"),
        (DJANGO.format(debug=False, more="") + PUBLISH, {}, "DEBUG = False"),
        (DJANGO.format(debug=True, more="") + PUBLISH, DYNO, "DYNO"),
        (DJANGO.format(debug=False, more="") + PLAIN.format("") + PUBLISH, {}, "DEBUG = False"),
    ],
    ids=["kubernetes", "thread", "asyncio", "django", "django on heroku", "own cluster under django"],
)
def test_the_start_is_refused(tmp_path: Path, source: str, variables: dict[str, str], sign: str) -> None:
    (tmp_path / "manage.py").touch()
    done = run(tmp_path, source, variables)
    assert (done.returncode, done.stdout) == (1, "")
    assert f"{sign} suggests production" in done.stderr and "COTERIE_DEVELOPMENT=true" in done.stderr
    assert not (tmp_path / ".coterie").exists()


@pytest.mark.parametrize(
    ("source", "variables"),
    [
        (DJANGO.format(debug=False, more=""), KUBERNETES | {"COTERIE_DEVELOPMENT": "true"}),
        (DJANGO.format(debug=False, more="DATA_DIR=os.path.abspath('.coterie')"), {}),
        (PLAIN.format(", data_dir='.coterie'"), DYNO),
    ],
    ids=["variable", "named in the settings", "named in code"],
)
def test_a_choice_of_the_user_counts(tmp_path: Path, source: str, variables: dict[str, str]) -> None:
    (tmp_path / "manage.py").touch()
    done = run(tmp_path, source + PUBLISH, variables)
    assert done.stdout == "1\n", done.stderr
    assert "is ignored" not in done.stderr


def test_the_remedy_keeps_existing_data(tmp_path: Path) -> None:
    program = PLAIN.format("") + PUBLISH + "cluster.stop()"
    assert run(tmp_path, program, {}).stdout == "1\n"
    assert "To keep existing data, stop the service, and move" in run(tmp_path, program, DYNO).stderr
    data = (tmp_path / ".coterie").rename(tmp_path / "data")
    assert run(tmp_path, program, DYNO | {"COTERIE_HOSTS": free_entry(), "COTERIE_DATA": str(data)}).stdout == "2\n"


def test_tests_run_in_kubernetes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "kubernetes.invalid")
    with Cluster.from_env(request_timeout=60, isolation="thread") as cluster:
        assert cluster.publish("t", b"").seq == 1


@pytest.mark.parametrize("name", ["coterie.django", "own"])
@pytest.mark.parametrize("command", [["collectstatic", "--no-input"], ["test"]], ids=lambda words: words[0])
def test_builds_and_tests_of_django_may_use_the_cluster_at_import(tmp_path: Path, command: list[str], name: str) -> None:
    (tmp_path / "shop.py").write_text((PLAIN.format("") if name == "own" else "from coterie.django import cluster\n") + PUBLISH)
    source = f"""
import sys, django.conf, django.core.management
sys.path.insert(0, ".")
apps = ["django.contrib.staticfiles", "coterie.django", "shop"]
django.conf.settings.configure(INSTALLED_APPS=apps, STATIC_URL="/s/", STATIC_ROOT="s", COTERIE=dict(REQUEST_TIMEOUT=60))
django.core.management.execute_from_command_line(["manage.py", *{command}])
"""
    done = run(tmp_path, source, KUBERNETES)
    assert done.stdout.startswith("1\n"), done.stderr

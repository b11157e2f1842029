"""A command without the variables of its service never writes to a node for development."""

import contextlib
import sys

import pytest

from coterie.transport.secret import new_secret
from tests.support.ports import free_entry
from tests.support.processes.scripts import run_script, start_script
from tests.support.processes.services import clusterctl_run

pytestmark = [pytest.mark.usefixtures("forked_nodes"), pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's locks")]

PLAIN = """
import coterie
cluster = coterie.Cluster.from_env(request_timeout=60)
"""
DJANGO = """
import os, sys, django
sys.path.insert(0, {folder!r})
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
django.setup()
from coterie.django import cluster
"""
PUBLISH = "print(cluster.publish('t', b'', timeout=60).seq)"


@contextlib.contextmanager
def service(source, cwd, data):
    variables = {"COTERIE_HOSTS": free_entry()} | ({"COTERIE_DATA": str(data)} if data else {"COTERIE_SECRET": new_secret()})
    source = f"import os, sys; os.environ.update({variables})\n{source}\nprint('runs', flush=True); sys.stdin.read()"
    process = start_script(source, stderr=sys.__stderr__, cwd=cwd)
    with process.stdout, contextlib.ExitStack() as stack:
        stack.callback(process.wait)
        stack.callback(process.stdin.close)
        assert process.stdout.readline() == "runs\n"
        yield


def assert_refused(done, project):
    assert (done.returncode, done.stdout) == (1, "")
    assert f"the project in {str(project)!r} runs with it" in done.stderr
    assert "Give this process the COTERIE_* variables of the service" in done.stderr


def test_a_command_fails_only_while_its_own_project_runs_with_hosts(tmp_path):
    (other := tmp_path / "other").mkdir()
    with service(PLAIN, tmp_path, tmp_path / "data"):
        assert_refused(run_script(PLAIN + PUBLISH, cwd=tmp_path), tmp_path)
        assert not (tmp_path / ".coterie").exists()
        assert run_script(PLAIN + PUBLISH, cwd=other).stdout == "1\n"
    assert run_script(PLAIN + PUBLISH, cwd=tmp_path).stdout == "1\n"


@pytest.mark.long
def test_a_command_fails_while_the_application_restarts(tmp_path, directory):
    with clusterctl_run(directory):
        with service(PLAIN + "cluster.start()", tmp_path, directory):
            pass
        assert_refused(run_script(PLAIN + PUBLISH, cwd=tmp_path), tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("has_base_dir", [True, False])
def test_django_is_recognised_from_any_folder_and_exempts_debugging_and_tests(tmp_path, has_base_dir):
    (folder := tmp_path / "site").mkdir()
    (home := tmp_path / "home").mkdir()
    settings = "INSTALLED_APPS = ['coterie.django']\nCACHES = {'default': {'BACKEND': 'coterie.django.Cache'}}\n"
    (folder / "settings.py").write_text(settings + f"BASE_DIR = {str(tmp_path)!r}" * has_base_dir)
    setup = DJANGO.format(folder=str(folder))
    with service(setup + "cluster.start()", tmp_path, tmp_path / "data"):
        for call in (PUBLISH, "cache.delete('price')", "cache.set('price', 1)", "cache.get('price')"):
            done = run_script(f"{setup}from django.core.cache import cache\n{call}", cwd=home)
            assert_refused(done, tmp_path if has_base_dir else folder)
        assert run_script(f"{setup}django.conf.settings.DEBUG = True\n{PUBLISH}", cwd=home).stdout == "1\n"
        test = f"import unittest\nclass Test(unittest.TestCase):\n    def test(self): {PUBLISH}\nunittest.main()"
        assert run_script(setup + test, cwd=home).stdout == "1\n"


@pytest.mark.parametrize("worker", [False, True])
def test_beside_a_client_a_program_needs_its_own_directory(tmp_path, worker):
    with service(PLAIN.replace("(", f"(worker={worker}, "), tmp_path, None):
        assert_refused(run_script(PLAIN + PUBLISH, cwd=tmp_path), tmp_path)
        assert run_script(PLAIN.replace("(", "(data_dir='scratch', ") + PUBLISH, cwd=tmp_path).stdout == "1\n"


@pytest.mark.long
def test_the_directory_of_the_service_gets_no_node_for_development(tmp_path):
    with service(PLAIN + "cluster.start()", tmp_path, tmp_path / "data"):
        done = run_script(PLAIN.replace("(", "(data_dir='data', ") + PUBLISH, cwd=tmp_path)
        assert (done.returncode, done.stdout) == (1, "")
        assert "ConfigError" in done.stderr


def test_beside_a_service_with_a_node_another_directory_is_refused_too(tmp_path):
    with service(PLAIN, tmp_path, tmp_path / "data"):
        assert_refused(run_script(PLAIN.replace("(", "(data_dir='fallback', ") + PUBLISH, cwd=tmp_path), tmp_path)

"""A project from `django-admin startproject`, under servers, commands and test runners."""

from __future__ import annotations

import select
import shutil
import signal
import socket
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest

from coterie import Cluster
from coterie.transport.secret import new_secret
from tests.support.django_project import PATH, PATIENCE, Project, project
from tests.support.ports import free_entry, free_port
from tests.support.processes.programs import output_of, printed_in
from tests.support.waiting import eventually
from tests.support.web_answers import answer

__all__ = ["project"]

SCRIPT = "import django; django.setup(); from django.core.management import call_command; "
PRODUCED = "sale=True tasks=waiting,READY"
long = pytest.mark.long


@pytest.fixture
def production() -> Iterator[dict[str, str]]:
    """The variables of a client, whose host must get no connection."""
    with socket.create_server(("127.0.0.1", 0)) as host:
        yield {"COTERIE_HOSTS": f"127.0.0.1:{host.getsockname()[1] - 4}", "COTERIE_SECRET": new_secret()}
        assert not select.select([host], [], [], 0)[0]


# -- servers and commands -------------------------------------------------------------------------------------------------------------

GUNICORN = "gunicorn --workers 2 --bind 127.0.0.1:PORT --timeout 120"
UWSGI = "uwsgi --master --processes 2 --enable-threads --die-on-term --http-socket 127.0.0.1:PORT --module mysite.wsgi"


@pytest.mark.parametrize(
    "command",
    [
        f"{GUNICORN} --preload mysite.wsgi",
        pytest.param(f"{GUNICORN} mysite.wsgi", marks=long),
        pytest.param(f"{GUNICORN} --preload -k gevent mysite.wsgi", marks=long),
        pytest.param("uvicorn --workers 2 --timeout-worker-healthcheck 120 --port PORT mysite.asgi:application", marks=long),
        pytest.param("python manage.py runserver PORT", marks=long),
        # The release selects these cases with `-k uwsgi`, and pytest leaves a long value out of an id.
        pytest.param(UWSGI, marks=long, id="uwsgi"),
        pytest.param(f"{UWSGI} --lazy-apps", marks=long, id="uwsgi --lazy-apps"),
    ],
)
def test_a_command_leaves_its_work_to_the_workers_of_a_server(project: Project, command: str) -> None:
    if not shutil.which(command.split()[0], path=PATH):
        pytest.skip("this server is not installed")
    assert PRODUCED in project.manage("produce")
    assert project.ran() == []
    port = free_port()
    with project.start(command.replace("PORT", str(port))) as server:
        project.await_runs("native", "django", "job")  # before any request
        assert answer("GET", f"http://127.0.0.1:{port}/flags/sale")["value"] is True
        enqueued = answer("GET", f"http://127.0.0.1:{port}/enqueue/view")["id"]
        # Under gevent, an async view hangs in `sync_to_async` even without coterie: https://github.com/gevent/gevent/issues/2213
        results = "plain-results" if "gevent" in command else "results"
        assert answer("GET", f"http://127.0.0.1:{port}/{results}/{enqueued}") == {"value": "VIEW"}
        project.await_runs("record")
        assert server.pid not in dict(project.ran()).values(), "neither a master nor a reloader"
        assert sorted(label for label, _ in project.ran() if label != "job") == ["django", "native", "record", "view"]


@long
def test_a_master_that_reads_a_map_while_it_loads_leaves_the_work_to_its_workers(project: Project) -> None:
    project.manage("produce")
    with (project.directory / "shop" / "tasks.py").open("a") as tasks:
        tasks.write("assert view['sale']\n")
    with project.start(f"{GUNICORN} --preload mysite.wsgi".replace("PORT", str(free_port()))) as server:
        project.await_runs("native", "django", "job", "record")
        assert server.pid not in dict(project.ran()).values()


@long
def test_a_reload_runs_the_new_code_on_the_same_node(project: Project) -> None:
    port, views = free_port(), project.directory / "shop" / "urls.py"
    with project.start(f"python manage.py runserver {port}"):
        project.await_runs("job")
        node, before = project.node, dict(project.ran())["job"]

        def reloaded() -> bool:
            views.touch()  # again and again, since the reloader may not have seen the file yet
            return dict(project.ran())["job"] != before

        eventually(reloaded, within=PATIENCE)
        assert project.node == node


@long
def test_another_server_works_from_its_first_request_also_after_an_import_has_used_the_cluster(project: Project) -> None:
    port = free_port()
    (project.directory / "serve.py").write_text(
        "from wsgiref.simple_server import make_server\nfrom mysite.wsgi import application\nfrom shop import tasks\n"
        f"tasks.label.enqueue('early')\nmake_server('127.0.0.1', {port}, application).serve_forever()\n"
    )
    with project.start("python serve.py"):
        answer("GET", f"http://127.0.0.1:{port}/flags/sale")
        project.await_runs("early", "job")


@long
def test_uvicorn_lets_a_task_finish_and_the_task_of_a_killed_worker_runs_again(project: Project) -> None:
    for how, expected in ((signal.SIGTERM, "SUCCESSFUL 1 []"), (signal.SIGKILL, "SUCCESSFUL 2 ['RunLost']")):
        (project.directory / "ran").unlink(missing_ok=True)
        enqueued = project.shell(f"print(wait_for_file.enqueue({how.name!r}).id)")
        with project.start(f"uvicorn --port {free_port()} mysite.asgi:application") as server:
            project.await_runs("began")
            server.send_signal(how)
            eventually(lambda: server.poll() is not None or "Shutting down" in printed_in(project.directory), within=PATIENCE)
            (project.directory / how.name).touch()
            server.wait(PATIENCE)
        report = "print(r.status, r.attempts, [e.exception_class.__name__ for e in r.errors])"
        wait = "from coterie.testing import wait_for_tasks; wait_for_tasks(cluster, 60)"
        with project.start("python manage.py coterie_worker"):
            assert project.shell(f"{wait}; r = wait_for_file.get_result({enqueued!r}); {report}") == expected


@long
def test_a_dedicated_worker_runs_its_queues(project: Project) -> None:
    assert "no queue 'typo'" in project.manage("coterie_worker", "--queue", "typo", code=2)
    waiting = project.shell("print(label.enqueue('default').id); label.using(queue_name='mail').enqueue('mail')")
    with project.start("python manage.py coterie_worker --queue mail", COTERIE_WORKER="false") as worker:
        project.await_runs("mail", "job")
        worker.terminate()
        assert worker.wait(PATIENCE) == 0
    assert project.served() == {"native", "patient", "hasty", "enqueue_and_roll_back", "django:default:mail"}
    assert project.shell(f"print(label.get_result({waiting!r}).status)") == "READY"


@long
@pytest.mark.parametrize(
    ("flags", "variables", "served"),
    [
        ("--queue ocr --task-threads 2", {}, "scan"),
        ("--queue ocr --queue mail", {}, "scan, django:default:mail"),
        ("", {"COTERIE_QUEUES": "mail"}, "django:default:mail"),
    ],
)
def test_queues_of_django_and_of_coterie_are_the_same(project: Project, flags: str, variables: dict[str, str], served: str) -> None:
    project.shell(
        "scan.enqueue('scan'); native.enqueue('native'); label.enqueue('default'); print(label.using(queue_name='mail').enqueue('mail'))"
    )
    expected = {name.rpartition(":")[2] for name in served.split(", ")}
    with project.start(f"python manage.py coterie_worker {flags}", **variables) as worker:
        project.await_runs(*expected, "job")
        worker.terminate()
        assert worker.wait(PATIENCE) == 0
    assert project.served() == set(served.split(", "))
    assert set(dict(project.ran())) == expected | {"job"}


@long
def test_a_worker_refuses_invalid_flags(project: Project) -> None:
    assert "--max-memory 'much'" in project.manage("coterie_worker", "--max-memory", "much", code=2)


@long
def test_commands_and_servers_work_as_clients(project: Project) -> None:
    hosts, secret, tasks = free_entry(), new_secret(), project.directory / "shop" / "tasks.py"
    tasks.write_text(tasks.read_text().replace('each="node"', 'each="cluster"'))
    project.environment |= {"COTERIE_HOSTS": hosts, "COTERIE_SECRET": secret}
    with Cluster(hosts=hosts, secret=secret, bootstrap_expect=1, data_dir=project.directory / "node", isolation="thread"):
        assert PRODUCED in project.manage("produce")
        with project.start(f"{GUNICORN} --preload mysite.wsgi".replace("PORT", str(free_port()))):
            project.await_runs("native", "django", "job", "record")
    assert not (project.directory / ".coterie").exists()


@long
def test_no_way_to_call_a_command_runs_functions(project: Project) -> None:
    assert PRODUCED in project.run("django-admin", "produce", cwd=project.directory / "shop")
    assert PRODUCED in project.run("python", "-m", "django", "produce")
    assert PRODUCED in project.run("python", "-c", f"import pytest, mysite.wsgi; {SCRIPT} call_command('produce')")
    assert project.shell("print(sum(queue.waiting for queue in cluster.status().tasks))") == "6", "all in one cluster"
    assert project.ran() == []


def test_commands_that_do_not_use_the_cluster_need_none(project: Project) -> None:
    commands = "call_command('migrate'); call_command('collectstatic', interactive=False); call_command('check')"
    assert "no issues" in project.manage("shell", "-c", SCRIPT + commands, COTERIE_SECRET_FILE="/missing")
    assert not (project.directory / ".coterie").exists() and project.ran() == []


OWN_CLUSTER = """
import django
from django.conf import settings
from coterie import Cluster

cluster = Cluster(SETTINGS, data_dir="data")

@cluster.task
def double(number: int) -> int:
    return 2 * number

settings.configure(INSTALLED_APPS=["coterie.django"])
django.setup()
with cluster:
    print(double.enqueue(21).result(timeout=60))
"""


@long
def test_the_app_leaves_other_cluster_objects_alone(tmp_path: Path) -> None:
    assert output_of(tmp_path, OWN_CLUSTER).splitlines()[-1] == "42"


@long
def test_a_server_with_incomplete_variables_does_not_start(project: Project) -> None:
    output = project.run("gunicorn", "--bind", f"127.0.0.1:{free_port()}", "mysite.wsgi", code=3, COTERIE_DATA=str(project.directory))
    assert "needs COTERIE_HOSTS" in output


# -- tests ----------------------------------------------------------------------------------------------------------------------------

SPAWN = "import multiprocessing; multiprocessing.set_start_method('spawn'); "


@pytest.mark.parametrize(
    ("command", "summary"),
    [
        (("python", "manage.py", "test", "shop.isolated"), "Ran 4 tests"),
        pytest.param(("python", "manage.py", "test", "shop.isolated", "--parallel", "2"), "Ran 4 tests", marks=long),
        pytest.param(("python", "-c", f"{SPAWN}{SCRIPT} call_command('test', 'shop.isolated', parallel=2)"), "Ran 4 tests", marks=long),
        pytest.param(("pytest", "shop/isolated.py"), "5 passed", marks=long),
        pytest.param(("pytest", "shop/isolated.py", "-n", "2"), "5 passed", marks=long),
    ],
    ids=["manage", "parallel", "spawn", "pytest", "xdist"],
)
def test_each_test_gets_an_empty_cluster_in_memory(project: Project, production, command: tuple[str, ...], summary: str) -> None:
    assert summary in project.run(*command, **production, COTERIE_WORKER="false", COTERIE_ARCHIVE="file:///missing")
    assert not (project.directory / ".coterie").exists()
    assert {label for label, _ in project.ran()} == {"in a test"}


@long
def test_a_process_that_a_test_spawns_is_isolated_too(project: Project, production) -> None:
    assert "Ran 1 test" in project.manage("test", "shop.spawned", **production)
    assert project.ran() == []


@long
def test_tests_leave_the_real_cluster_that_their_script_has_used(project: Project) -> None:
    use = "from shop import tasks; tasks.flags.put('sale', True); tasks.view['sale']; "
    assert "Ran 4 tests" in project.run("python", "-c", f"{SCRIPT}{use} call_command('test', 'shop.isolated')")
    assert project.shell("print(flags.items())") == "[('sale', True)]"


def test_the_backend_for_django_tasks(project: Project) -> None:
    assert "Ran 19 tests" in project.manage("test", "shop.backend", "shop.eager")
    assert "undeclared" not in dict(project.ran())


def test_tasks_wait_for_the_commit(project: Project) -> None:
    assert "Ran 20 tests" in project.manage("test", "shop.commits")


def test_tells_wait_for_the_commit(project: Project) -> None:
    assert "Ran 10 tests" in project.manage("test", "shop.tells")


@pytest.mark.skipif(not (find_spec("django.tasks") and find_spec("django_tasks")), reason="needs Django 6 and django-tasks")
def test_the_backport_has_its_own_classes_signals_and_exceptions_on_django_6(project: Project) -> None:
    (project.directory / "shop" / "both.py").write_text(BOTH_PACKAGES)
    assert "Ran 17 tests" in project.manage("test", "shop.backend", "shop.both", TASKS_PACKAGE="django_tasks")


BOTH_PACKAGES = """
import django.tasks, django_tasks
from django.test import SimpleTestCase
from coterie.django import cluster
from coterie.testing import wait_for_tasks
from . import tasks

@django.tasks.task
def built_in():
    return "built in"

class Both(SimpleTestCase):
    def test_they_share_a_queue(self):
        results = built_in.enqueue(), tasks.label.enqueue("backport")
        wait_for_tasks(cluster, 60)
        results = [result.task.get_result(result.id) for result in results]
        assert [type(result) for result in results] == [django.tasks.TaskResult, django_tasks.TaskResult]
        assert [result.return_value for result in results] == ["built in", "BACKPORT"]
"""

"""How much a Django project's processes work at a time, and in which processes."""

from __future__ import annotations

import json

import psycopg
import pytest

from tests.support.django_project import PATIENCE, Project, project  # noqa: F401 - a fixture
from tests.support.ports import free_port
from tests.support.postgres import postgres  # noqa: F401 - a fixture
from tests.support.waiting import eventually
from tests.support.web_answers import answer

pytestmark = pytest.mark.long


def extend(project: Project, settings: str, tasks: str) -> None:  # noqa: F811
    for path, text in (("mysite/settings.py", settings), ("shop/tasks.py", tasks)):
        with (project.directory / path).open("a") as file:
            file.write(text)


FIFTY_FUNCTIONS = """
from django.db import connection

def count_connections() -> int:
    with connection.cursor() as cursor:
        cursor.execute("select pg_sleep(0.2)")
        cursor.execute("select count(*) from pg_stat_activity where backend_type = 'client backend'")
        return cursor.fetchone()[0]

many = [cluster.task(name=f"function{number}", retries=0)(lambda: count_connections()) for number in range(50)]

@task
def of_django():
    return count_connections()
"""
BURST = """
with cluster.batch():
    native, others = [many[n % 50].enqueue() for n in range(300)], [of_django.enqueue() for _ in range(20)]
from coterie.testing import wait_for_tasks
wait_for_tasks(cluster, 100)
print(max([each.result() for each in native] + [of_django.get_result(each.id).return_value for each in others]))
"""


@pytest.mark.parametrize("max_age", [0, None])
def test_a_burst_of_many_functions_opens_few_connections(project: Project, postgres, max_age: int | None) -> None:  # noqa: F811
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop", "HOST": "127.0.0.1", "PORT": postgres[0]}
    extend(project, f"DATABASES['default'] = {database | {'CONN_MAX_AGE': max_age}!r}\n", FIFTY_FUNCTIONS)
    port = free_port()

    def connections() -> int:
        with psycopg.connect(host="127.0.0.1", port=postgres[0], user="shop", dbname="postgres") as own:
            return own.execute("select count(*) - 1 from pg_stat_activity where backend_type = 'client backend'").fetchone()[0]

    with project.start(f"gunicorn --workers 3 --timeout 120 --preload --bind 127.0.0.1:{port} mysite.wsgi"):
        answer("GET", f"http://127.0.0.1:{port}/flags/sale")
        workers = "print(min(queue.workers for queue in cluster.status().tasks))"
        eventually(lambda: project.shell(workers) == "3", "all workers take tasks", within=PATIENCE)
        most = int(project.shell(f"exec({BURST!r}, dict(locals()))"))
        print(f"at most {most} connections")
        assert 3 < most < 40
        eventually(lambda: connections() == 0, "idle threads close their connections", within=PATIENCE)


IN_CHILDREN = """
import re, signal

@task(queue_name="mail", takes_context=True)
def in_child(context, kind):
    if kind == "spin":
        re.match("(a+)+$", "a" * 60 + "!")
    if kind == "crash":
        os.kill(os.getpid(), signal.SIGSEGV)
    if kind == "raise":
        raise KeyError(kind)
    return [os.getpid(), context.attempt, Group.objects.count(), label.enqueue("from a child").status]
"""
RUN_IN_CHILDREN = """
import json
from coterie.testing import wait_for_tasks
results = [in_child.enqueue(kind) for kind in ("fine", "spin", "crash", "raise", "fine")]
wait_for_tasks(cluster, 100)
[each.refresh() for each in results]
print(json.dumps([each.errors[-1].traceback if each.errors else each.return_value for each in results]))
"""


def test_a_queue_runs_in_child_processes(project: Project) -> None:  # noqa: F811
    extend(project, 'TASKS["default"]["OPTIONS"] = {"PROCESS": ["mail"], "TIMEOUT": 10, "GRACE": 0.1}\n', IN_CHILDREN)
    project.manage("migrate")
    with project.start("python manage.py coterie_worker --processes 2 --max-tasks 1") as worker:
        first, spin, crash, raised, last = json.loads(project.shell(f"exec({RUN_IN_CHILDREN!r}, dict(locals()))"))
        assert first[1:] == last[1:] == [1, 0, "READY"] and len({first[0], last[0], worker.pid}) == 3
        assert "timeout=10" in spin and "SIGSEGV" in crash and raised.endswith("KeyError: 'raise'\n")
        assert dict(project.ran())["from a child"] == worker.pid, "the other queue runs in threads"

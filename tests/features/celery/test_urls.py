"""The URL is enough for Celery, and programs without it don't load the adapter."""

import os
import subprocess
import sys

import pytest

long = pytest.mark.long


def output_of(folder, *arguments, **variables):
    env = {name: value for name, value in os.environ.items() if not name.startswith(("COTERIE_", "CELERY_", "DJANGO_"))} | variables
    ended = subprocess.run([sys.executable, *arguments], cwd=folder, env=env, capture_output=True, text=True, timeout=120, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout.strip()


def guest_of(cluster):
    return {"COTERIE_DATA": str(cluster.config.data_dir), "COTERIE_WORKER": "false"}


FORKS = """
import os, sys
from celery import Celery
Celery(broker="memory://").send_task("loads Celery")
{parent}
if os.fork() == 0:
    before = len(sys.modules)
    Celery(broker="coterie:///" + sys.argv[1], backend="coterie://").send_task("work")
    print(len(sys.modules) - before, flush=True)
    os._exit(0)
sys.exit(os.wait()[1] != 0)
"""


@pytest.mark.parametrize(
    "parent",
    [
        "Celery(broker='coterie://')",
        pytest.param("import coterie.celery", marks=long),
        pytest.param("Celery(config_source={'broker_url': 'coterie://'})", marks=long),
        pytest.param("app = Celery(namespace='X'); app.config_from_object({'X_BROKER_URL': 'coterie://'}); app.conf.timezone", marks=long),
    ],
)
def test_a_forked_child_imports_little_for_its_first_task(parent, cluster, tmp_path):
    imports = output_of(tmp_path, "-c", FORKS.format(parent=parent), tmp_path.name, **guest_of(cluster))
    assert cluster.queue(f"celery:{tmp_path.name}/celery").length() == 1
    assert int(imports) < 50


OTHER_BROKER = """
import sys
from celery import Celery
from celery.app.backends import by_name
import celery.bin.celery
app = Celery(broker="memory://", backend="rpc://")
app.send_task("work")
print(by_name("rpc").__name__, "coterie.celery" in sys.modules, "pykka" in sys.modules)

app = Celery(backend="rpc://")
app.conf.timezone
app.conf.broker_url = "coterie://"
print(type(app.backend).__module__)
"""


def test_the_adapter_loads_only_when_an_app_names_it(tmp_path):
    assert output_of(tmp_path, "-c", OTHER_BROKER).splitlines() == ["RPCBackend False False", "coterie.celery.rpc"]


def test_freezegun_loads_no_more_of_coterie(tmp_path):
    program = "import sys, freezegun; from kombu import Queue; freezegun.freeze_time().start(); print('pykka' in sys.modules)"
    assert output_of(tmp_path, "-c", program) == "False"


def test_kombu_works_where_coterie_cannot_be_imported(tmp_path):
    (tmp_path / "coterie.py").write_text("raise ImportError('as on Windows')")
    assert output_of(tmp_path, "-c", "from kombu.serialization import dumps; print(dumps(1)[2])") == "1"


def test_kombu_knows_the_url_without_an_app(tmp_path):
    program = (
        "import sys; from kombu import Connection, Queue; print('celery' in sys.modules, Connection('coterie://').transport.driver_name)"
    )
    assert output_of(tmp_path, "-c", program) == "False coterie"


BEAT = """
from celery import Celery, beat, signals
service = beat.Service(Celery(broker="memory://", coterie_beat=True), scheduler_cls=beat.Scheduler)
signals.beat_init.send(service)
print(type(service.coterie_beat).__name__)
"""


@long
def test_coterie_beat_needs_no_import(cluster, tmp_path):
    assert output_of(tmp_path, "-c", BEAT, **guest_of(cluster)) == "SingleActive"


SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["coterie.django"]
CACHES = {"default": {"BACKEND": "coterie.django.Cache"}}
"""
TESTS = """
import pytest
from celery import Celery, shared_task
from django.core.cache import cache
from coterie.django import cluster

@pytest.fixture(scope="session")
def celery_config():
    return dict(broker_url="coterie://", result_backend="coterie://")

@pytest.fixture(scope="session")
def celery_worker_pool():
    return "{pool}"

@shared_task
def double(number):
    with cluster.lock("double"):
        cluster.map("numbers").put("last", number)
        cache.set("double", 2 * number)
    return cache.get("double")

@pytest.fixture(autouse=True)
def before_the_worker_of_one_test():
    double(0)

other = Celery(broker="coterie://", backend="coterie://", set_as_current=False)

def test_a_connection_is_older_than_the_worker():
    other.send_task("unknown")
    assert cluster.queue("celery:celery").length() == 1

@pytest.mark.parametrize("number", range(3))
def test_double({fixture}, number):
    assert cache.add("empty", True)
    assert double.delay(number).get(timeout=30) == 2 * number
    assert other.send_task(double.name, [number]).get(timeout=30) == 2 * number
    assert {fixture}.consumer.restart_count == 0
    if ("{fixture}", "{pool}") != ("celery_session_worker", "prefork"):
        assert cache.get("double") == 2 * number

def test_afterwards():
    other.send_task("unknown", queue="unserved")
    assert cluster.queue("celery:unserved").length() == ("session" not in "{fixture}")
"""


@pytest.mark.parametrize(
    ("fixture", "pool"),
    [
        ("celery_session_worker", "solo"),
        pytest.param("celery_session_worker", "prefork", marks=long),
        pytest.param("celery_worker", "solo", marks=long),
        pytest.param("celery_worker", "prefork", marks=long),
    ],
)
def test_celerys_fixtures_work_in_a_django_project(fixture, pool, tmp_path):
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "test_shop.py").write_text(TESTS.format(fixture=fixture, pool=pool))
    assert "5 passed" in output_of(tmp_path, "-m", "pytest", "-qx", "--tb=short", "-p", "celery.contrib.pytest", "--ds=settings")

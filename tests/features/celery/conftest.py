"""The node that the tests of one file share, and a real Redis."""

import shutil
import subprocess
from types import SimpleNamespace

import pytest
import redis

from tests.support.celery.world import celery_cluster
from tests.support.waiting import eventually


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return tmp_path_factory.mktemp("celery")


@pytest.fixture(scope="module")
def cluster(home):
    with celery_cluster(home) as cluster:
        yield cluster


@pytest.fixture
def server(tmp_path_factory):
    if not shutil.which("redis-server"):
        pytest.skip("needs redis-server")
    path = tmp_path_factory.mktemp("redis") / "s"
    with subprocess.Popen(["redis-server", "--port", "0", "--unixsocket", path, "--save", ""], stdout=subprocess.DEVNULL) as started:
        try:
            eventually(path.exists)
            with redis.Redis(unix_socket_path=str(path)) as client:
                yield SimpleNamespace(url=f"redis+socket://{path}", client=client)
        finally:
            started.kill()

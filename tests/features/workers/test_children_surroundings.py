"""What children share with their worker: the interpreter's settings, shared memory, log files, and the files of the application."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes.programs import PATIENCE, SETTINGS, output_of, printed_in, running
from tests.support.waiting import eventually

CRASHES = """
import json, logging.handlers, os, signal, sys
from multiprocessing import shared_memory
from coterie import Cluster, TaskFailed

log = logging.getLogger("shop")
log.propagate = False
log.addHandler(logging.handlers.RotatingFileHandler("shop.log", maxBytes=200, backupCount=1000))
cluster = Cluster(SETTINGS, processes=1)

@cluster.task(process=True)
def settings() -> list:
    return [sys.flags.optimize, sys._xoptions, sys.stdout.write_through, sys.getrecursionlimit(), sys.get_int_max_str_digits()]

@cluster.task(process=True)
def write(number: int) -> None:
    log.warning("line %d", number)

@cluster.task(process=True, retries=0)
def crash() -> None:
    print(shared_memory.SharedMemory(create=True, size=1024).name, end=" is the block ")
    os.kill(os.getpid(), signal.SIGKILL)

if __name__ == "__main__":
    sys.setrecursionlimit(4321)
    with cluster:
        found = settings.enqueue().result(60)
        for number in range(0, 200, 2):
            write.enqueue(number).result(60)
            write(number + 1)
        try:
            crash.enqueue().result(60)
        except TaskFailed:
            open("settings.json", "w").write(json.dumps(found))
"""


@pytest.fixture(scope="module")
def crashed(tmp_path_factory) -> Path:
    """The directory of a worker whose child has logged, and has then crashed."""
    directory = tmp_path_factory.mktemp("crashed")
    (directory / "program.py").write_text(CRASHES.replace("SETTINGS", SETTINGS))
    with running(
        directory, sys.executable, "-u", "-X", "int_max_str_digits=777", "-X", "shop", "program.py", PYTHONUNBUFFERED=""
    ) as worker:
        assert worker.wait(PATIENCE) == 0
    return directory


def test_a_child_has_the_settings_of_the_workers_interpreter(crashed: Path) -> None:
    assert json.loads((crashed / "settings.json").read_text()) == [0, {"int_max_str_digits": "777", "shop": True}, True, 4321, 777]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows which process tracks the memory")
def test_a_crashed_child_leaves_its_output_and_no_shared_memory(crashed: Path) -> None:
    name = printed_in(crashed).partition(" is the block ")[0].split()[-1]
    assert name.startswith("psm_") and not Path("/dev/shm", name).exists()


def test_a_log_file_that_rotates_has_all_lines_in_order(crashed: Path) -> None:
    files = sorted(crashed.glob("shop.log*"), key=lambda path: -int(path.name.removeprefix("shop.log").lstrip(".") or 0))
    assert "".join(path.read_text() for path in files).splitlines() == [f"line {number}" for number in range(200)]
    assert len(files) > 5


BROKEN_SENTRY = """
import sentry_sdk
from coterie import Cluster
from coterie.sentry import CoterieIntegration

cluster = Cluster(SETTINGS, processes=1)

def add(a: int, b: int) -> int:
    return a + b

in_child, in_thread = cluster.task(process=True, name="child")(add), cluster.task(name="thread")(add)

if __name__ == "__main__":
    sentry_sdk.init("http://key@127.0.0.1:1/1", integrations=[CoterieIntegration()], default_integrations=False)
    sentry_sdk.get_global_scope = sentry_sdk.Scope.fork = None  # as a version of the future might
    with cluster:
        print("sums", in_child.enqueue(1, 2).result(60), in_thread.enqueue(3, 4).result(60))
"""


@pytest.mark.long
def test_tasks_run_although_sentry_fails(tmp_path: Path) -> None:
    pytest.importorskip("sentry_sdk")
    output = output_of(tmp_path, BROKEN_SENTRY)
    assert "sums 3 7" in output and "child processes run without Sentry" in output


DEPLOYED = """
from coterie import Cluster
from coterie.taskqueue.tasks.children import pool

pool.GIVE_UP_AFTER = 0.0
cluster = Cluster(SETTINGS, processes=1, max_tasks=1)

@cluster.job(every="1s")
def enqueue() -> None:
    deploy.using(id="once").enqueue()

@cluster.task(process=True)
def deploy() -> None:
    __import__("os").remove(__file__)
"""


@pytest.mark.long
def test_a_worker_exits_when_its_children_have_lost_their_files(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(DEPLOYED.replace("SETTINGS", SETTINGS))
    with running(tmp_path, sys.executable, "-m", "coterie", "worker", "shop:cluster") as worker:
        eventually(lambda: worker.poll() is not None, "the worker ends", within=PATIENCE)
    assert worker.returncode == 1
    assert "no child process of shop:cluster has started for a minute: FileNotFoundError" in printed_in(tmp_path)


def test_the_package_is_the_command() -> None:
    done = subprocess.run([sys.executable, "-m", "coterie", "--help"], capture_output=True, text=True, check=True)
    assert done.stdout.startswith("Usage: coterie ")

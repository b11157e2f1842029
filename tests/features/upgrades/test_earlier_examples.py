"""The examples of the previous release run with the current code.

Four need an upgrade step. The chat gave `self.token` to a step, and the tutorial repeated the id of a task with other arguments.
Two start a node without a data directory.
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
import signal
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.support.ports import free_port
from tests.support.processes.commands import ROOT, Program
from tests.support.releases import COMMITS, PREVIOUS

pytestmark = [pytest.mark.long, pytest.mark.integration]

COMMIT = COMMITS[PREVIOUS]
SUBSCRIPTIONS = ("test_app", "bank", "models", "settings", "tasks", "views", "wsgi", "migrations/0001_initial")
TIMEOUT = 120.0
IN_MEMORY = [(b"node_id=options.id,", b"node_id=options.id, in_memory=True,")]
UPGRADE_STEPS = {
    "examples/kv.py": IN_MEMORY,
    "examples/leader_job.py": IN_MEMORY,
    "examples/chat/agent.py": [
        (b"Draft(self.token, ", b"Draft(0, "),
        (b"replace(draft, exchange=exchange)", b"replace(draft, exchange=exchange, token=self.token)"),
    ],
    "examples/tutorial/app.py": [
        (b"import AsyncCluster, ", b"import AsyncCluster, IdConflict, "),
        (b"    task = await send_receipt", b"    try:\n        task = await send_receipt"),
        (b"    return task.id\n", b"    except IdConflict:\n        raise HTTPException(409) from None\n    return task.id\n"),
    ],
}


@functools.cache
def examples() -> dict[str, bytes]:
    """Return the programs, web pages and settings in `examples`."""
    archive = subprocess.run(["git", "archive", COMMIT, "examples"], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this takes a git clone that has commit {COMMIT}")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        return {each.name: files.extractfile(each).read() for each in files if each.name.endswith((".py", ".html", ".ini"))}


@contextlib.contextmanager
def started(folder: Path, *arguments: str) -> Iterator[Program]:
    program = Program(sys.executable, "-m", *arguments, cwd=folder)
    try:
        yield program
    finally:
        program.kill()


def output_of(folder: Path, *arguments: str) -> list[str]:
    with (folder / "output").open("w+") as output:
        process = subprocess.Popen([sys.executable, "-m", *arguments], cwd=folder, stdout=output, stderr=output, start_new_session=True)
        try:
            assert process.wait(TIMEOUT) == 0, (folder / "output").read_text()
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
    return (folder / "output").read_text().splitlines()


def demo(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "Traceback" not in "".join(output_of(folder, "examples.demo"))


def its_tests(folder: Path, monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    assert "passed" in output_of(folder, "pytest", "-q", "-p", "no:django", path)[-1]


def its_django_tests(folder: Path, monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    assert "passed" in output_of(folder, "pytest", "-q", path)[-1]


def first_node(count: int) -> tuple[list[int], tuple[str, ...]]:
    ports = [free_port() for _ in range(count)]
    return ports, ("n1", "--ports", ",".join(map(str, ports)), "--seed", f"127.0.0.1:{ports[1]}")


def kv(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ports, arguments = first_node(4)
    client = httpx.Client(base_url=f"http://127.0.0.1:{ports[3]}", trust_env=False, timeout=TIMEOUT)
    with client, started(folder, "examples.kv", *arguments) as program:
        program.wait_line("READY n1", TIMEOUT)
        assert client.put("/colour", content="blue").json()["done"]
        assert client.put("/colour?if=red", content="green").status_code == 409
        assert client.get("/colour").json()["value"] == "blue"


def leader_job(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with started(folder, "examples.leader_job", *first_node(3)[1], "--ledger", "ledger.json") as program:
        program.wait_line("JOB n1 token=2 count=1", TIMEOUT)
        assert program.stop(signal.SIGTERM, TIMEOUT) == 0, program.text


def actor_service(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ports, arguments = first_node(4)
    client = httpx.Client(base_url=f"http://127.0.0.1:{ports[3]}", trust_env=False, timeout=TIMEOUT)
    with client, started(folder, "examples.actor_service", *arguments, "--data", "data") as program:
        program.wait_line("READY n1", TIMEOUT)
        assert client.get("/write").text.endswith("payload=hello")
        assert client.get("/publish").text == "ok"
        program.wait_line("SYNC topic=demo.topic data=sync-data", TIMEOUT)
        assert program.stop(signal.SIGTERM, TIMEOUT) == 0, program.text


# {the files of an example: its check}
CHECKS = {
    ("demo.py", "demo_host.py", "three_node_service.py"): demo,
    ("actor_service.py", "three_node_service.py"): actor_service,
    ("kv.py", "three_node_service.py"): kv,
    ("leader_job.py", "three_node_service.py"): leader_job,
    ("test_with_cluster.py",): functools.partial(its_tests, path="examples/test_with_cluster.py"),
    ("shop/test_app.py", "shop/app.py"): functools.partial(its_tests, path="examples/shop/test_app.py"),
    ("chat/test_app.py", "chat/app.py", "chat/model.py", "chat/agent.py"): functools.partial(its_tests, path="examples/chat/test_app.py"),
    ("fleet/test_app.py", "fleet/app.py"): functools.partial(its_tests, path="examples/fleet/test_app.py"),
    ("saga/test_app.py", "saga/app.py", "saga/bank.py", "saga/courier.py", "saga/manager.py"): functools.partial(
        its_tests, path="examples/saga/test_app.py"
    ),
    ("tutorial/test_app.py", "tutorial/app.py"): functools.partial(its_tests, path="examples/tutorial/test_app.py"),
    tuple(f"subscriptions/{name}.py" for name in SUBSCRIPTIONS): functools.partial(its_django_tests, path="examples/subscriptions"),
}


def test_every_example_has_a_check() -> None:
    assert {path for path, source in examples().items() if not path.endswith(("__init__.py", ".html", ".ini"))} <= {
        f"examples/{name}" for names in CHECKS for name in names
    }


@pytest.mark.parametrize("names", CHECKS, ids=lambda names: names[0])
def test_an_earlier_example_runs(names: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for path, source in examples().items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        upgraded = functools.reduce(lambda text, step: text.replace(*step), UPGRADE_STEPS.get(path, ()), source)
        (tmp_path / path).write_bytes(upgraded)
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{ROOT}")  # the earlier examples, with the current package
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    CHECKS[names](tmp_path, monkeypatch)

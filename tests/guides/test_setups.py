"""The snippets of the set-up pages run under the real servers: all workers share one node."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from coterie import Cluster, Config
from tests.guides.page import blocks
from tests.guides.shell import ROOT
from tests.ports import free_port
from tests.product.nodes import node_of
from tests.waiting import eventually

ANY = 'raft_addr="127.0.0.1:0", mem_bind="127.0.0.1:0", mgmt_addr="127.0.0.1:0"'  # so that the test can run beside others
PATIENCE = 60.0


@contextlib.contextmanager
def served(directory: Path, setup: str, change: tuple[str, str] = ("", ""), **environment: str) -> Iterator[str]:
    """Write the files of a page, and run its command. Yields the address."""
    port, (program, server) = free_port(), blocks(ROOT / "docs" / "setups" / f"{setup}.md")
    (directory / program.title).write_text(program.text.replace('data_dir="data"', f'data_dir="data", {ANY}'))
    ((command, _),) = server.commands
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    with (directory / "output").open("wb") as output:
        process = subprocess.Popen(
            command.replace("8000", str(port)).replace(*change).split(),
            cwd=directory,
            env=os.environ | {"PATH": path, "PYTHONPATH": str(ROOT), **environment},
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        yield f"http://127.0.0.1:{port}"
    except BaseException:
        print((directory / "output").read_text()[-5000:])
        raise
    finally:
        process.terminate()
        try:
            process.wait(PATIENCE)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        if node := node_of(directory / "data"):  # it would end later by itself
            with contextlib.suppress(ProcessLookupError):
                os.kill(node, signal.SIGKILL)


def answer(method: str, url: str) -> Any:
    """Return the answer of a server that may still start."""

    def ask() -> httpx.Response | None:
        try:
            response = httpx.request(method, url, timeout=PATIENCE, verify=False)  # which saves the time to load certificates
        except httpx.TransportError:
            return None
        return response if response.status_code == 200 else None

    return eventually(ask, f"{method} {url}", within=PATIENCE).json()


@pytest.mark.parametrize(
    ("setup", "change"),
    [
        ("fastapi", ("", "")),
        ("gunicorn", ("", "")),
        pytest.param("gunicorn", (" --preload", ""), marks=pytest.mark.long),
        pytest.param("flask", ("", ""), marks=pytest.mark.long),
        pytest.param("flask", (" --preload", ""), marks=pytest.mark.long),
        pytest.param("django", ("", ""), marks=pytest.mark.long),
    ],
)
def test_all_workers_share_one_node(tmp_path: Path, setup: str, change: tuple[str, str]) -> None:
    with served(tmp_path, setup, change) as address:
        seqs = [answer("POST", f"{address}/orders/{number}")["seq"] for number in range(20)]
        assert seqs == list(range(1, 21))
        for _ in range(8):  # several workers answer
            eventually(lambda: answer("GET", f"{address}/orders") == [str(number) for number in range(20)], within=PATIENCE)
        status = subprocess.run(
            [sys.executable, "-m", "coterie.cli", "status", "--data", str(tmp_path / "data"), "--output", "json"],
            capture_output=True, text=True, check=True, cwd=ROOT,
        )  # fmt: skip
        assert status.stdout.count('"Suffrage"') <= 1, status.stdout


def test_a_node_ends_gracefully_before_the_first_process_of_a_container(tmp_path: Path) -> None:
    (hooks,) = (block for block in blocks(ROOT / "docs" / "processes.md") if block.title == "gunicorn.conf.py")
    (tmp_path / hooks.title).write_text(hooks.text)
    with served(tmp_path, "gunicorn") as address:
        assert answer("POST", f"{address}/orders/1") == {"seq": 1}
        assert (tmp_path / "data" / "node.sock").exists()
    assert not (tmp_path / "data" / "node.sock").exists()


@pytest.mark.long
def test_all_processes_of_a_celery_worker_share_one_node(tmp_path: Path) -> None:
    for name in ("control", "data_in"):
        (tmp_path / name).mkdir()
    (tmp_path / "data_out").symlink_to("data_in")  # a broker of files instead of Redis
    records: list[bytes] = []

    class View:
        each = "process"
        start_at = "oldest"

        def handle_sync(self, topic: str, data: bytes) -> None:
            records.append(data)

    with served(tmp_path, "celery", BROKER="filesystem://"):
        send = "import service; [service.create.delay(str(number)) for number in range(20)]"
        environment = os.environ | {"PYTHONPATH": str(ROOT), "BROKER": "filesystem://"}
        subprocess.run([sys.executable, "-c", send], cwd=tmp_path, env=environment, check=True)
        any_port = {"raft_addr": "127.0.0.1:0", "mem_bind": "127.0.0.1:0", "mgmt_addr": "127.0.0.1:0"}
        with Cluster(Config(node_id="n1", bootstrap=True, data_dir=tmp_path / "data", **any_port), View()):
            eventually(lambda: sorted(records) == sorted(b"%d" % number for number in range(20)), within=PATIENCE)
        output = tmp_path / "output"
        eventually(lambda: all(f"handled order {number}\n" in output.read_text() for number in range(20)), within=PATIENCE)
        assert "another configuration" not in output.read_text()

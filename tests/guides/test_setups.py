"""The snippets of the set-up pages run under the real servers: all workers share one node."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.guides.page import Block, blocks
from tests.guides.shell import ROOT
from tests.support.ports import free_port
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually
from tests.support.web_answers import PATIENCE, answer

PAGES = {
    "celery": "reference/celery-to-tasks.md",
    "django": "reference/django-details.md",
    "fastapi": "guide/fastapi.md",
    "flask": "guide/wsgi.md",
    "gunicorn": "guide/wsgi.md",
}
ENVIRONMENT = {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}", "PYTHONPATH": str(ROOT)}


def run(directory: Path, command: str, **environment: str) -> str:
    done = subprocess.run(
        shlex.split(command), cwd=directory, env=os.environ | ENVIRONMENT | environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def blocks_of(setup: str) -> list[Block]:
    """Return the blocks of a setup. Flask and gunicorn share a page, and its blocks before the first section."""
    page = ROOT / "docs" / PAGES[setup]
    found = blocks(page)
    if setup not in ("flask", "gunicorn"):
        return found
    headings = [(number, line) for number, line in enumerate(page.read_text().lower().splitlines(), 1) if line.startswith("## ")]
    return [block for block in found if [line for number, line in headings if number < block.line][-1:] in ([], [f"## {setup}"])]


def write_project(directory: Path, setup: str) -> list[str]:
    """Create the project of a page. Returns the page's other commands."""
    commands = []
    for block in blocks_of(setup):
        if block.title:
            (directory / block.title).parent.mkdir(exist_ok=True)
            with (directory / block.title).open("a" if block.title.endswith("settings.py") else "w") as file:
                file.write(block.text)
        for command, _ in block.commands if any("test_setups.py" in comment for comment in block.comments) else ():
            if "startproject" in command or "startapp" in command:
                run(directory, command)
            else:
                commands.append(command)
    return commands


@contextlib.contextmanager
def served(directory: Path, command: str, **environment: str) -> Iterator[str]:
    """Run the command of a page. Yields the address."""
    port = free_port()
    with (directory / "output").open("wb") as output:
        process = subprocess.Popen(
            shlex.split(command.replace("8000", str(port))),
            cwd=directory,
            env=os.environ | ENVIRONMENT | environment,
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
        if node := node_of(directory / ".coterie"):  # it would end later by itself
            with contextlib.suppress(ProcessLookupError):
                os.kill(node, signal.SIGKILL)


@pytest.mark.parametrize(
    ("setup", "which", "without"),
    [
        ("fastapi", 0, ""),
        pytest.param("gunicorn", 0, "", marks=pytest.mark.smoke),
        pytest.param("gunicorn", 0, " --preload", marks=pytest.mark.long),
        pytest.param("flask", 0, "", marks=pytest.mark.long),
        pytest.param("flask", 0, " --preload", marks=pytest.mark.long),
        pytest.param("flask", 1, "", marks=pytest.mark.long),
        pytest.param("django", 0, "", marks=pytest.mark.long),
        pytest.param("django", 1, "", marks=pytest.mark.long),
    ],
)
def test_all_workers_share_one_node(tmp_path: Path, setup: str, which: int, without: str) -> None:
    with served(tmp_path, write_project(tmp_path, setup)[which].replace(without, "")) as address:
        seqs = [answer("POST", f"{address}/orders/{number}")["seq"] for number in range(20)]
        assert seqs == list(range(1, 21))
        for _ in range(8):  # several workers answer
            eventually(lambda: answer("GET", f"{address}/orders") == [str(number) for number in range(20)], within=PATIENCE)
        output = tmp_path / "output"
        eventually(lambda: len(set(re.findall(r"receipt for order (\d+)", output.read_text()))) == 20, within=PATIENCE)
        assert run(tmp_path, "python -m coterie.cli status --data .coterie --output json").count('"Suffrage"') <= 1


@pytest.mark.long
def test_the_test_on_the_page_for_django_passes(tmp_path: Path) -> None:
    assert "Ran 1 test" in run(tmp_path, write_project(tmp_path, "django")[-1])
    assert not (tmp_path / ".coterie").exists()


def test_a_node_ends_gracefully_before_the_first_process_of_a_container(tmp_path: Path) -> None:
    (command,) = write_project(tmp_path, "gunicorn")
    with served(tmp_path, command) as address:
        assert answer("POST", f"{address}/orders/1") == {"seq": 1}
        assert (tmp_path / ".coterie" / "node.sock").exists()
    assert not (tmp_path / ".coterie" / "node.sock").exists()


@pytest.mark.long
def test_all_processes_of_a_celery_worker_share_one_node(tmp_path: Path) -> None:
    for name in ("control", "data_in"):
        (tmp_path / name).mkdir()
    (tmp_path / "data_out").symlink_to("data_in")  # a broker of files instead of Redis
    (command,) = write_project(tmp_path, "celery")
    with served(tmp_path, command, BROKER="filesystem://"):
        run(tmp_path, "python -c 'from shop.tasks import create; [create.delay(str(n)) for n in range(20)]'", BROKER="filesystem://")
        output = tmp_path / "output"
        eventually(lambda: all(f"handled order {number}\n" in output.read_text() for number in range(20)), within=PATIENCE)
        publish = """python -c 'from shop.cluster import cluster; print("seq", cluster.publish("orders", "last").seq)'"""
        assert "seq 21\n" in run(tmp_path, publish), "another process uses the same node"
        assert "another configuration" not in output.read_text()

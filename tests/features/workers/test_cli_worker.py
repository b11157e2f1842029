"""`coterie worker`, and COTERIE_WORKER."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coterie import Cluster, Config, ConfigError, cli
from tests.support.processes.commands import CLUSTERCTL, Program

SETTINGS = (
    "node_id='n1', in_memory=True, bootstrap=True, worker=False, raft_addr='127.0.0.1:0', mem_bind='127.0.0.1:0', mgmt_addr='127.0.0.1:0'"
)

BLOCKING = f"""
import multiprocessing, time
from coterie import Cluster

cluster = Cluster({SETTINGS})

def sleep(began):
    began.set()
    time.sleep(60)

@cluster.task()
def mail() -> None:
    forks = multiprocessing.get_context("fork")
    child = forks.Process(target=sleep, args=(began := forks.Event(),))
    child.start()
    began.wait()
    child.terminate()
    child.join()
    cluster.publish("mails", child.exitcode)

@cluster.on("mails", each="node", name="sent on mails")
def sent(code: int) -> None:
    print("child ended with", code)

@cluster.job()
def collect(run):
    print("began")
    run.stopping.wait()
    print("cleaned up")

mail.enqueue()  # starts the node during the import, without work
"""

ASYNC = f"""
import asyncio
from coterie import AsyncCluster

cluster = AsyncCluster({SETTINGS})

@cluster.job()
async def collect():
    print("began")
    try:
        await asyncio.Event().wait()
    finally:
        await cluster.publish("ends", b"")
        print("cleaned up")
"""


@pytest.mark.parametrize(
    ("source", "expected", "number"),
    [(BLOCKING, ["began", "child ended with -15"], signal.SIGTERM), (ASYNC, ["began"], signal.SIGINT)],
    ids=["Cluster", "AsyncCluster"],
)
@pytest.mark.smoke
def test_a_worker_works_despite_its_setting_and_stops_gracefully(
    tmp_path: Path, source: str, expected: list[str], number: signal.Signals
) -> None:
    (tmp_path / "shop.py").write_text(source)
    worker = Program(CLUSTERCTL, "worker", "shop:cluster", cwd=tmp_path)
    try:
        for line in expected:
            worker.wait_line(line, 60)
        assert "cleaned up" not in worker.text
        assert worker.stop(number, 60) == 0 and "cleaned up" in worker.text, worker.text
    finally:
        worker.kill()


@pytest.fixture
def application(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (tmp_path / "worker_shop.py").write_text("from coterie import Cluster\ncluster = Cluster(node_id='n1')\nnumber = 1")
    (tmp_path / "worker_broken.py").write_text("import a_missing_library")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr("logging.basicConfig", lambda **settings: None)
    monkeypatch.setattr("logging.captureWarnings", lambda capture: None)
    yield
    sys.modules.pop("worker_shop", None)


@pytest.mark.usefixtures("application")
@pytest.mark.parametrize(
    ("target", "error"),
    [
        ("worker_shop.py", "is not MODULE:NAME"),
        ("worker_shops.app:cluster", "there is no module 'worker_shops.app' in"),
        ("worker_shop:app", "worker_shop has no 'app'; give worker_shop:cluster"),
        ("worker_shop:number", "has the type int; give worker_shop:cluster"),
        ("worker_broken:cluster", "importing worker_broken failed: ModuleNotFoundError: No module named 'a_missing_library'"),
    ],
)
def test_a_wrong_application_gets_its_reason(target: str, error: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        cli.main(["worker", target])
    assert end.value.code == 2 and error in capsys.readouterr().err


@pytest.mark.parametrize(("text", "works"), [("false", False), (" 0\r", False), ("True", True), ("", True)])
def test_the_environment_decides_unless_the_code_does(text: str, works: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COTERIE_WORKER", text)
    assert Cluster(node_id="n1").config.worker is Cluster(Config(node_id="n1")).config.worker is works
    assert (
        Cluster(node_id="n1", worker=not works).config.worker is Cluster(Config(node_id="n1", worker=not works)).config.worker is not works
    )


def test_a_wrong_value_in_the_environment_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COTERIE_WORKER", "flase")
    with pytest.raises(ConfigError, match=r"COTERIE_WORKER.*flase.*true or false"):
        Cluster(node_id="n1")

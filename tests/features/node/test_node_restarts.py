"""A shared node that restarts keeps the order of publishes, and restarts only if that helps."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import attrs

import coterie
from coterie import Cluster, Publish
from coterie.node.ipc.messages import Restart
from coterie.sdk.link.asking import ask_node
from coterie.testing import LocalCluster
from tests.support.processes.nodes import node_of, pause_process
from tests.support.processes.scripts import forking_nodes
from tests.support.processes.services import ANY, Service, running_node
from tests.support.waiting import eventually


@forking_nodes()
def test_publishes_that_are_repeated_after_a_crash_keep_their_order(directory: Path) -> None:
    """The application continues to publish while its process notices the crash."""
    answers: list[Any] = []

    def publish(count: int) -> None:
        for _ in range(count):
            answers.append(cluster.ref.ask(Publish("t", b"x", message_id=str(len(answers)), timeout=60.0), block=False))

    with Cluster(node_id="n1", bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, data_dir=str(directory)) as cluster:
        for _ in range(3):
            cluster.publish("other", b"", timeout=60)
            node = running_node(directory)
            pause_process(node)
            publish(100)
            os.kill(node, signal.SIGKILL)
            while Path(f"/proc/{node}").exists():
                publish(1)
            publish(200)
            assert [answer.get(timeout=60).seq for answer in answers] == list(range(1, len(answers) + 1))


def install(folder: Path, version: str) -> None:
    """Put this package into `folder`, with another version."""
    package = folder / "coterie"
    source = Path(coterie.__file__)
    if not package.exists():
        package.mkdir(parents=True)
        for part in source.parent.iterdir():
            if part.name not in (source.name, "__pycache__"):
                (package / part.name).symlink_to(part)
    (package / source.name).write_text(source.read_text().replace(coterie.__version__, version))


def old_worker(services: Callable[..., Service], folder: Path) -> Service:
    """Start a worker that has this version in memory, and the one in `folder` on disk."""
    worker = services()
    worker(f"sys.path.insert(0, {str(folder)!r})")
    worker("cluster.start() and 0")
    return worker


def test_old_workers_do_not_restart_a_node_that_already_runs_the_installed_version(
    directory: Path, services: Callable[..., Service], tmp_path: Path
) -> None:
    install(tmp_path / "site", "99.0")
    first, second = old_worker(services, tmp_path / "site"), old_worker(services, tmp_path / "site")
    node = running_node(directory)
    first("cluster.stop()")
    second("[cluster.publish('t', b'x', timeout=60).seq for _ in range(500)]")
    assert node_of(directory) == node


def test_a_node_restarts_when_an_upgrade_is_rolled_back(directory: Path, services: Callable[..., Service], tmp_path: Path) -> None:
    install(tmp_path / "site", "99.0")
    first, _ = old_worker(services, tmp_path / "site"), old_worker(services, tmp_path / "site")
    node = running_node(directory)
    install(tmp_path / "site", coterie.__version__)
    first("cluster.stop()")
    eventually(lambda: node_of(directory) not in (0, node))


def test_a_node_restarts_when_only_workers_of_a_new_version_remain(directory: Path, services: Callable[..., Service]) -> None:
    old, new = services(), services()
    old("cluster.start() and 0")
    new("setattr(__import__('coterie.sdk.link.local').sdk.link.local, '__version__', '99.0')")
    new("cluster.start() and 0")
    node = running_node(directory)
    old("cluster.stop()")
    eventually(lambda: node_of(directory) not in (0, node))


@forking_nodes()
def test_a_new_function_gets_no_old_records_if_its_node_restarts_before_it_finds_the_leader(tmp_path: Path) -> None:
    got: list[str] = []
    with LocalCluster(directory=tmp_path) as others:
        addresses = others["n3"].ref.addresses()
        config = attrs.evolve(others["n3"].config, raft_addr=addresses["raft"], mem_bind=addresses["gossip"], app_handlers=None)
        cluster = Cluster(config, isolation="process")

        @cluster.on("news", each="process")
        def for_process(text: str) -> None:
            got.append(f"process: {text}")

        @cluster.on("news", each="node", name="for_node on news")
        def for_node(text: str) -> None:
            got.append(f"node: {text}")

        others.stop("n3")
        others.publish("news", "old")
        others.kill("n2")
        others.kill("n1")
        with cluster:
            ask_node(tmp_path / "n3", Restart(), 60)
            cluster.status(local=True, timeout=60)
            others.restart("n1")
            eventually(lambda: [topic.seq for topic in cluster.status(local=True).topics if topic.topic == "news"] == [1])
            cluster.publish("news", "new", timeout=60)
            eventually(lambda: {"node: new", "process: new"} <= set(got))
            assert sorted(got) == ["node: new", "process: new"]

"""The compose file's nodes and joins.

Their commands, variables and names, run on network namespaces.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie.actors.config import Config
from coterie.transport.addresses import parse_address
from tests.support.manifests import COMPOSE, DOCKERFILE, called, check_command, command_of, compose
from tests.support.networks import SUBNET, Machines, missing_requirement
from tests.support.processes.commands import CLUSTERCTL, Program
from tests.support.waiting import eventually

NODES = ("n1", "n2", "n3")
JOINS = ("join-n2", "join-n3")
HEALTH_CHECK = compose()["services"]["n1"]["healthcheck"]["test"]
WAIT = 60.0


# -- the files --------------------------------------------------------------------------------------------------------------------


def test_every_service_runs_a_valid_clusterctl_command() -> None:
    services = compose()["services"]
    assert set(services) == {"certs", *NODES, *JOINS}
    check_command(["tls", "init"], {})
    for service in services.values():
        words = called(command_of(service))
        if words[0] != "tls":
            check_command(words, service["environment"])
        assert service["healthcheck"].get("disable") or service["healthcheck"]["test"] == HEALTH_CHECK


def test_the_nodes_differ_only_in_their_names_and_one_forms_the_cluster() -> None:
    services = compose()["services"]
    for name in NODES:
        environment = services[name]["environment"]
        assert (services[name]["hostname"], environment["COTERIE_ID"]) == (name, name)
        assert environment["COTERIE_RAFT_ADDR"] == f"{name}:9520"
        assert set(environment["COTERIE_JOIN"].split(",")) == {f"{other}:7946" for other in NODES if other != name}
        assert services[name]["volumes"] == [f"{name}:/data", "certs:/certs:ro"]
        assert environment["COTERIE_TLS_CERT"] == f"/certs/{name}.pem"
    assert [name for name in NODES if "COTERIE_BOOTSTRAP" in services[name]["environment"]] == ["n1"]


def test_every_container_has_limits_for_logs_and_memory() -> None:
    for name, service in compose()["services"].items():
        assert {"max-size", "max-file"} <= set(service["logging"]["options"]), name
        assert service["mem_limit"] == ("1536m" if name in NODES else "128m"), name


def test_the_image_uses_the_default_ports_and_data_directory() -> None:
    text = DOCKERFILE.read_text()
    config = Config(node_id="n1")
    exposed = set(re.findall(r"(\d+)/(?:tcp|udp)", text))
    raft, gossip, http = (parse_address(address).port for address in (config.raft_addr, config.mem_bind, config.mgmt_addr))
    assert exposed == {str(port) for port in (raft, gossip, http, http + 1)}
    assert "COTERIE_DATA=/data" in text and "VOLUME /data" in text
    assert re.search(r"^USER \d+:\d+$", text, re.M), "the image must not run as root"
    for image in re.findall(r"^FROM (\S+)", text, re.M):
        assert "/" not in image, "only official images"
    health = json.loads(re.search(r"^HEALTHCHECK .*CMD (\[.*\])$", text, re.M)[1])  # type: ignore[index]
    check_command(health[1:], {})


def test_one_service_builds_the_image_and_no_service_pulls_it() -> None:
    policies = {name: ("build" in service, service["pull_policy"]) for name, service in compose()["services"].items()}
    assert policies.pop("certs") == (True, "build")
    assert set(policies.values()) == {(False, "never")}


def test_all_files_for_the_image_build_exist() -> None:
    ignore = (COMPOSE.parent / "Dockerfile.dockerignore").read_text().split()
    for word in ignore:
        if word.startswith("!") and word != "!.git/packed-refs":  # git writes this file only when it packs references
            assert (COMPOSE.parents[1] / word[1:]).exists(), word


# -- the topology -----------------------------------------------------------------------------------------------------------------


class Topology:
    """The services of the compose file, with directories of the test as volumes."""

    def __init__(self, machines: Machines, directory: Path, stack: contextlib.ExitStack) -> None:
        self.machines, self.directory, self._stack = machines, directory, stack
        self.services: dict[str, dict[str, Any]] = compose()["services"]
        self.nodes: dict[str, Program] = {}
        (directory / "certs").mkdir()
        assert self._program("certs", "n1").process.wait(WAIT) == 0

    def _here(self, text: str) -> str:
        """Replace the path of the volume `certs` by the test's directory."""
        return text.replace("/certs", str(self.directory / "certs"))

    def _environment(self, name: str) -> dict[str, str]:
        given = {key: self._here(value) for key, value in self.services[name].get("environment", {}).items()}
        return {**given, "COTERIE_DATA": str(self.directory / name), "PATH": f"{Path(CLUSTERCTL).parent}:{os.environ['PATH']}"}

    def _program(self, service: str, machine: str) -> Program:
        command = map(self._here, command_of(self.services[service]))
        program = Program(*self.machines.at(machine, *command, **self._environment(service)))
        self._stack.callback(program.kill)
        return program

    def start(self, name: str) -> None:
        self.nodes[name] = self._program(name, name)

    def join(self, name: str) -> Program:
        """Run a service that joins a node, on n3's machine."""
        return self._program(name, "n3")

    def ctl(self, name: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Run `coterie` like `docker compose exec`."""
        command = self.machines.at(name, "coterie", *words, **self._environment(name))
        return subprocess.run(command, capture_output=True, text=True, timeout=WAIT, check=False)

    def wait_healthy(self, name: str) -> None:
        """Wait until the node reports a healthy cluster.

        Otherwise fail with the status and all logs.
        """
        try:
            eventually(lambda: self.ctl(name, "status").returncode == 0, f"{name} reports a healthy cluster", within=WAIT)
        except AssertionError as error:
            logs = "\n".join(f"-- {node}\n{program.text[-3000:]}" for node, program in self.nodes.items())
            raise AssertionError(f"{error}\n{self.ctl(name, 'status').stdout}\n{logs}") from None

    def healthy(self, name: str) -> bool:
        test = self.services[name]["healthcheck"]["test"]
        return subprocess.run(self.machines.at(name, *test[1:]), capture_output=True, timeout=WAIT, check=False).returncode == 0


@pytest.fixture
def topology(tmp_path: Path) -> Iterator[Topology]:
    if reason := missing_requirement():
        pytest.skip(reason)
    with contextlib.ExitStack() as stack:
        machines = stack.enter_context(Machines(*NODES))
        yield Topology(machines, tmp_path, stack)


@pytest.mark.long
@pytest.mark.root
@pytest.mark.timeout(300)
def test_the_compose_cluster_survives_the_loss_of_a_node_and_its_return_at_another_address(topology: Topology) -> None:
    joins = [topology.join(name) for name in JOINS]  # they wait for the nodes
    for name in NODES:
        topology.start(name)
    for join in joins:
        assert join.process.wait(WAIT) == 0, join.text
    topology.wait_healthy("n2")
    members = json.loads(topology.ctl("n3", "members").stdout)["Members"]
    assert [(m["ID"], m["Suffrage"], m["RaftAddr"]) for m in members] == [(name, "voter", f"{name}:9520") for name in NODES]
    assert {m["ID"]: m["Addr"] for m in members} == {name: f"{address}:7946" for name, address in topology.machines.addresses.items()}
    assert all(map(topology.healthy, NODES))

    first = json.loads(topology.ctl("n3", "publish", "orders", "1").stdout)
    assert (first["topic"], first["seq"]) == ("orders", 1)
    leader = json.loads(topology.ctl("n2", "status").stdout)["LeaderID"]
    others = [name for name in NODES if name != leader]
    topology.nodes[leader].kill()
    published = topology.ctl(others[0], "publish", "orders", "2", "--message-id", "second")
    assert (published.returncode, json.loads(published.stdout)["seq"]) == (0, 2), published
    eventually(lambda: topology.ctl(others[1], "status").returncode == 1, "the status is degraded", within=WAIT)
    assert all(map(topology.healthy, others))
    assert not topology.healthy(leader)

    topology.machines.move(leader, f"{SUBNET}.77")
    topology.start(leader)
    topology.wait_healthy(others[0])
    status = json.loads(topology.ctl(leader, "status").stdout)
    assert next(m["Addr"] for m in status["Members"] if m["ID"] == leader) == f"{SUBNET}.77:7946"
    caught_up = {topic["Topic"]: topic["Seq"] for topic in status["Topics"]}
    assert caught_up == {"orders": 2}
    again = topology.join(JOINS[0])
    assert again.process.wait(WAIT) == 0, "a join may be repeated"
    for name in NODES:
        assert topology.nodes[name].stop(signal.SIGTERM) == 0, topology.nodes[name].text

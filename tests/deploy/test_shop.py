"""The shop's files for Compose and Kubernetes.

Only `make containers` starts containers. The last test here runs the commands and variables of the compose file in network namespaces.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from coterie import Config
from coterie.actors.config.hosts import parse_hosts
from coterie.transport.secret import new_secret
from tests.support.manifests import app_of_image
from tests.support.networks import HOSTS, Machines, missing_requirement
from tests.support.processes.commands import CLUSTERCTL, ROOT, Program
from tests.support.waiting import eventually

SHOP = ROOT / "deploy/shop"
SERVICES = yaml.safe_load((SHOP / "compose.yaml").read_text())["services"]
OBJECTS = {(d["kind"], d["metadata"]["name"]): d for d in yaml.safe_load_all((SHOP / "kubernetes.yaml").read_text())}
REPLICA, CLIENT = (OBJECTS[key]["spec"]["template"] for key in (("StatefulSet", "shop"), ("Deployment", "shop-clients")))
REPLICAS = ("a", "b", "c")
WAIT = 90.0


def configured(variables: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Config:
    with monkeypatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        return Config.from_env()


def selects(selector: dict[str, str], pod: dict[str, Any]) -> bool:
    return selector.items() <= pod["metadata"]["labels"].items()


def test_the_replicas_of_the_compose_file_differ_only_in_volume_and_port(monkeypatch: pytest.MonkeyPatch) -> None:
    a, b, c = ({key: value for key, value in SERVICES[name].items() if key not in ("volumes", "ports")} for name in REPLICAS)
    assert a == b == c
    assert [SERVICES[name]["volumes"] for name in REPLICAS] == [[f"data-{name}:/data"] for name in REPLICAS]
    replica, worker = (
        configured(SERVICES[name]["environment"] | {"COTERIE_SECRET": new_secret()}, monkeypatch) for name in ("a", "worker")
    )
    assert (replica.data_dir, worker.is_client) == ("/data", True)
    assert [replica.hosts] == [worker.hosts] == a["networks"]["default"]["aliases"]
    assert "networks" not in SERVICES["worker"], "the name must have only replicas"
    assert f"/dev/tcp/{replica.probe_addr.replace(':', '/')} " in a["healthcheck"]["test"][-1]


DOCKER = """#!/bin/sh
echo "$*" >> "$CALLS"
case "$*" in
  *"$FAILS"*) exit 1 ;;
  "compose ps"*) printf 'w1\\nw2\\nw3\\nw4\\nw5\\nof-run\\n' ;;
  inspect*oneoff*of-run) echo True ;;
  inspect*oneoff*) echo False ;;
esac
"""


@pytest.mark.parametrize(
    ("fails", "replaced"),
    [
        ("nothing", ["a", "b", "c", "--scale worker=5 worker"]),
        ("--no-deps a", ["a"]),
        ("--no-deps b", ["a", "b"]),
        ("exec -T c", []),
    ],
)
def test_a_rollout_stops_at_a_failure_and_keeps_the_number_of_workers(tmp_path: Path, fails: str, replaced: list[str]) -> None:
    """A script stands in for `docker`, and fails the command that contains `fails`."""
    (tmp_path / "docker").write_text(DOCKER)
    (tmp_path / "docker").chmod(0o755)
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "CALLS": str(tmp_path / "calls"), "FAILS": fails}
    ran = subprocess.run([SHOP / "rollout.sh"], env=variables, capture_output=True, text=True, check=False)
    assert re.findall(r"^compose up --detach --wait --no-deps (.*)$", (tmp_path / "calls").read_text(), re.M) == replaced
    assert (ran.returncode, bool(ran.stderr)) == ((0, False) if fails == "nothing" else (1, True))


def test_the_image_has_the_shop_and_makes_no_client_a_replica() -> None:
    instructions = re.sub(r"#.*", "", (SHOP / "Dockerfile").read_text())
    assert "COTERIE_" not in instructions and "USER 10001:10001" in instructions
    for_a_node, for_the_shop = (set((folder / "Dockerfile.dockerignore").read_text().split()) for folder in (SHOP.parent, SHOP))
    assert for_the_shop == for_a_node | {"!examples/tutorial/"}


def test_the_objects_match_the_kubernetes_schemas() -> None:
    for document in OBJECTS.values():
        kubernetes_validate.validate(document, kubernetes_validate.latest_version(), strict=True)


def test_the_headless_service_has_all_replicas_and_no_client() -> None:
    headless = OBJECTS["Service", "shop-replicas"]["spec"]
    assert (headless["clusterIP"], headless["publishNotReadyAddresses"]) == ("None", True)
    assert OBJECTS["StatefulSet", "shop"]["spec"]["podManagementPolicy"] == "Parallel"
    for selector in (headless["selector"], OBJECTS["PodDisruptionBudget", "shop-replicas"]["spec"]["selector"]["matchLabels"]):
        assert selects(selector, REPLICA) and not selects(selector, CLIENT)
    ports = parse_hosts("shop-replicas")[0].ports
    assert {port["port"] for port in headless["ports"]} == set(ports)
    assert {port.get("appProtocol") for port in headless["ports"] if port["protocol"] == "TCP"} == {"tcp"}, "or a mesh guesses HTTP"


def test_only_clients_are_autoscaled(monkeypatch: pytest.MonkeyPatch) -> None:
    containers = [pod["spec"]["containers"][0] for pod in (REPLICA, CLIENT)]
    replica, client = (configured({entry["name"]: entry["value"] for entry in each["env"]}, monkeypatch) for each in containers)
    assert (replica.hosts, client.hosts, replica.is_client, client.is_client) == ("shop-replicas", "shop-replicas", False, True)
    mounts = {mount["name"]: mount["mountPath"] for mount in containers[0]["volumeMounts"]}
    assert (replica.data_dir, replica.secret_file, client.secret_file) == (mounts["data"], *[f"{mounts['secret']}/secret"] * 2)
    target = OBJECTS["HorizontalPodAutoscaler", "shop-clients"]["spec"]["scaleTargetRef"]
    assert OBJECTS[target["kind"], target["name"]]["spec"]["template"] is CLIENT
    for probe, path in (("livenessProbe", "/livez"), ("readinessProbe", "/readyz")):
        assert containers[0][probe]["httpGet"] == {"path": path, "port": "probes"}
    assert [f":{port['containerPort']}" for port in containers[0]["ports"] if port["name"] == "probes"] == [replica.probe_addr]


@pytest.mark.long
@pytest.mark.root
@pytest.mark.timeout(300)
def test_the_services_of_the_compose_file_form_a_cluster_and_survive_a_deploy(tmp_path: Path) -> None:
    if reason := missing_requirement():
        pytest.skip(reason)
    server = json.loads(re.findall(r"^CMD (.*)$", (SHOP / "Dockerfile").read_text(), re.M)[0])
    ours = {"COTERIE_SECRET": new_secret(), "PATH": f"{Path(CLUSTERCTL).parent}:{os.environ['PATH']}"}
    with Machines(*SERVICES) as machines, contextlib.ExitStack() as stack:
        for name in SERVICES:
            with (HOSTS / machines.namespace(name) / "hosts").open("a") as hosts:
                hosts.writelines(f"{machines.addresses[replica]} shop\n" for replica in REPLICAS)

        def inside(name: str, *words: str) -> tuple[str, ...]:
            variables = {key: str(tmp_path / name) if value == "/data" else value for key, value in SERVICES[name]["environment"].items()}
            return machines.at(name, *words, **variables | ours)

        def start(name: str, *words: str) -> Program:
            program = Program(*inside(name, *words), cwd=app_of_image(tmp_path))
            stack.callback(program.stop, deadline=WAIT)
            return program

        def run(name: str, *words: str) -> subprocess.CompletedProcess[str]:
            return subprocess.run(inside(name, *words), capture_output=True, text=True, timeout=WAIT, check=False)

        def wait_healthy(name: str) -> None:
            eventually(lambda: run(name, *SERVICES[name]["healthcheck"]["test"][1:]).returncode == 0, f"{name} is healthy", within=WAIT)

        def call(name: str, path: str, *options: str) -> str:
            patient = ("--retry", "60", "--retry-delay", "1", "--retry-connrefused", "--noproxy", "*")
            return run("worker", "curl", "-fs", *patient, f"{name}:8000{path}", *options).stdout

        replicas = {name: start(name, *server) for name in REPLICAS}
        wait_healthy("a")
        eventually(lambda: run("a", "curl", "-fsg", "--noproxy", "*", "[::1]:8000/price").stdout == "100", "IPv6 works", within=WAIT)
        start("worker", *SERVICES["worker"]["command"])
        start("worker", *server)  # like the clients on Kubernetes
        assert run("worker", "coterie", "map", "put", "flags", "sale", "true").returncode == 0
        eventually(lambda: call("worker", "/price") == "80", within=WAIT)
        for number, name in enumerate(REPLICAS):
            assert replicas[name].stop(deadline=WAIT) == -signal.SIGTERM, replicas[name].text
            assert call("worker", "/orders", "--json", json.dumps({"number": number, "email": name})) == f'"receipt-{number}"'
            replicas[name] = start(name, *server)
            wait_healthy(name)
        assert [call("b", f"/receipts/{number}") for number in range(3)] == [f'"{name} paid 80"' for name in REPLICAS]
        eventually(lambda: run("worker", "coterie", "status").returncode == 0, "the cluster is healthy", within=WAIT)

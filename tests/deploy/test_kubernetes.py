"""Check the Kubernetes objects, and run their scripts.

They must match each other, the defaults, the command line and the HTTP API.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from coterie.actors.config import Config
from coterie.transport.addresses import parse_address
from tests.support.manifests import KUBERNETES, MAINTENANCE, check_command, compose
from tests.support.pods import JOIN, NODE, OBJECTS, POD, SET, environment
from tests.support.processes.commands import CLUSTERCTL, ROOT
from tests.support.processes.nodes import process_cluster


def ports(objects: list[dict[str, Any]], key: str) -> dict[str, tuple[int, str]]:
    return {port["name"]: (port[key], port["protocol"]) for port in objects}


def test_the_objects_match_the_kubernetes_schemas() -> None:
    for document in (*OBJECTS.values(), yaml.safe_load(MAINTENANCE.read_text())):
        kubernetes_validate.validate(document, kubernetes_validate.latest_version(), strict=True)


def test_all_objects_use_the_default_ports() -> None:
    config = Config(node_id="n1")
    raft, gossip, http = (parse_address(address).port for address in (config.raft_addr, config.mem_bind, config.mgmt_addr))
    wanted = {
        "raft": (raft, "TCP"),
        "gossip": (gossip, "TCP"),
        "gossip-udp": (gossip, "UDP"),
        "http": (http, "TCP"),
        "tcp-grpc": (http + 1, "TCP"),
    }
    assert ports(NODE["ports"], "containerPort") == wanted | {"probes": (17949, "TCP")}
    assert ports(OBJECTS["Service", "coterie"]["spec"]["ports"], "port") == wanted
    assert ports(OBJECTS["Service", "coterie-api"]["spec"]["ports"], "port").items() <= wanted.items()


def test_names_and_labels_of_the_objects_match() -> None:
    headless = OBJECTS["Service", "coterie"]["spec"]
    assert SET["spec"]["serviceName"] == "coterie"
    assert (headless["clusterIP"], headless["publishNotReadyAddresses"]) == ("None", True)
    labels = SET["spec"]["template"]["metadata"]["labels"]
    for selector in (
        headless["selector"],
        OBJECTS["Service", "coterie-api"]["spec"]["selector"],
        SET["spec"]["selector"]["matchLabels"],
        OBJECTS["PodDisruptionBudget", "coterie"]["spec"]["selector"]["matchLabels"],
    ):
        assert selector == labels
    assert SET["spec"]["podManagementPolicy"] == "Parallel"
    assert OBJECTS["PodDisruptionBudget", "coterie"]["spec"]["maxUnavailable"] < SET["spec"]["replicas"] / 2
    names = [f"coterie-{number}.coterie" for number in range(SET["spec"]["replicas"])]
    assert environment(NODE)["PEERS"] == ",".join(f"{name}:17946" for name in names)
    assert environment(NODE)["COTERIE_JOIN"] == ",".join(f"{name}:7946" for name in names), "the first pod asks all of them"
    assert NODE["image"] == JOIN["image"] == compose()["services"]["n1"]["image"]


def test_the_nodes_variables_are_valid_options_and_dns_names() -> None:
    given = environment(NODE)
    check_command(["run"], given)
    assert given["COTERIE_ID"] == "coterie-1"
    assert given["COTERIE_DNS_NAMES"] == "_gossip._tcp.coterie"
    assert given["COTERIE_DATA"] == NODE["volumeMounts"][0]["mountPath"]
    assert NODE["volumeMounts"][0]["name"] == SET["spec"]["volumeClaimTemplates"][0]["metadata"]["name"]
    assert POD["enableServiceLinks"] is False


def test_a_mesh_takes_no_port_with_tls_for_http() -> None:
    for name in ("coterie", "coterie-api"):
        assert {port.get("appProtocol") for port in OBJECTS["Service", name]["spec"]["ports"] if port["protocol"] == "TCP"} == {"tcp"}


def test_probes_use_the_port_that_needs_no_certificate() -> None:
    probes = {probe: NODE[probe]["httpGet"] for probe in ("startupProbe", "livenessProbe", "readinessProbe")}
    live, ready = ({"path": path, "port": "probes"} for path in ("/livez", "/readyz"))
    assert probes == {"startupProbe": live, "livenessProbe": live, "readinessProbe": ready}
    assert environment(NODE)["COTERIE_PROBE_ADDR"] == f":{ports(NODE['ports'], 'containerPort')['probes'][0]}"
    pause = int(NODE["lifecycle"]["preStop"]["exec"]["command"][1])
    assert pause < POD["terminationGracePeriodSeconds"] / 2, "the node needs the rest to transfer its leadership and stop"


def test_containers_run_without_root_and_write_only_to_their_volume() -> None:
    assert POD["securityContext"]["runAsNonRoot"] is True
    assert str(POD["securityContext"]["runAsUser"]) in (Path(__file__).parents[2] / "deploy/Dockerfile").read_text()
    for container in (NODE, JOIN):
        assert container["securityContext"]["readOnlyRootFilesystem"] is True
        assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}


def test_the_manifest_does_not_contain_the_clusters_domain() -> None:
    assert "cluster.local" not in KUBERNETES.read_text()


def test_nodes_run_on_different_machines_and_spread_across_zones() -> None:
    (apart,) = POD["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    (spread,) = POD["topologySpreadConstraints"]
    assert (apart["topologyKey"], spread["topologyKey"]) == ("kubernetes.io/hostname", "topology.kubernetes.io/zone")
    assert (spread["maxSkew"], spread["whenUnsatisfiable"]) == (1, "DoNotSchedule")
    assert apart["labelSelector"] == spread["labelSelector"] == SET["spec"]["selector"]


# -- a lost quorum ----------------------------------------------------------------------------------------------------------------


def test_the_maintenance_pod_mounts_the_volume_like_the_node() -> None:
    pod = yaml.safe_load(MAINTENANCE.read_text())["spec"]
    (shell,) = pod["containers"]
    assert (pod["securityContext"], shell["securityContext"]) == (POD["securityContext"], NODE["securityContext"])
    assert (shell["image"], shell["volumeMounts"][0]) == (NODE["image"], NODE["volumeMounts"][0])
    assert pod["volumes"][0]["persistentVolumeClaim"]["claimName"] == "data-coterie-0"


@pytest.mark.long
def test_the_runbook_recovers_the_last_node_of_a_cluster(tmp_path: Path) -> None:
    """Run the page's maintenance commands on the last node of a cluster."""
    with process_cluster(tmp_path) as cluster:
        cluster.nodes[0].ask("publish", topic="orders", data="1")
        left = cluster.nodes[0]
        cluster.stop()
        commands = re.findall(r"\$ kubectl exec (?:-i )?coterie-maintenance -- (.*)", (ROOT / "docs/reference/platforms.md").read_text())
        assert [shlex.split(command)[1] for command in commands] == ["check", "-c", "recover", "recover"]
        (tmp_path / "scratch").mkdir()
        (tmp_path / "peers.json").write_text(json.dumps([{"id": left.name, "address": left.raft_addr}]))
        path = f"{Path(CLUSTERCTL).parent}:{os.environ['PATH']}"
        for command in commands:
            here = command.replace("/data", str(left.config["data_dir"])).replace("/scratch", str(tmp_path / "scratch"))
            subprocess.run(here, shell=True, cwd=tmp_path, check=True, capture_output=True, env=os.environ | {"PATH": path})
        assert (tmp_path / "scratch/before/raft").is_dir()
        left.start()
        cluster.wait_leader([left])
        assert left.ask("publish", topic="orders", data="2")["seq"] == 2


# -- the scripts ------------------------------------------------------------------------------------------------------------------


def run_script(container: dict[str, Any], directory: Path, pod: str, answers: str) -> list[str]:
    """Run a container's script with a fake `coterie`, and return its calls."""
    log, fake = directory / "log", directory / "coterie"
    fake.write_text(f'#!/bin/sh\necho "$* bootstrap=${{COTERIE_BOOTSTRAP:-no}} at $COTERIE_RAFT_ADDR" >>{log}\n{answers}\n')
    fake.chmod(0o755)
    (directory / "sleep").write_text("#!/bin/sh\n")
    (directory / "hostname").write_text(f'#!/bin/sh\ntest "$1" = -f && echo {pod}.coterie.shop.svc.example\n')
    for name in ("sleep", "hostname"):
        (directory / name).chmod(0o755)
    path = f"{directory}:{os.environ['PATH']}"
    subprocess.run(
        [*container["command"], *container["args"]],
        env=environment(container, pod) | {"PATH": path},
        timeout=30,
        check=True,
        stdout=subprocess.DEVNULL,
    )
    return log.read_text().splitlines()


@pytest.mark.parametrize(("pod", "bootstrap"), [("coterie-0", "true"), ("coterie-1", "no")])
def test_only_the_first_pod_may_form_a_cluster(tmp_path: Path, pod: str, bootstrap: str) -> None:
    assert run_script(NODE, tmp_path, pod, "exit 0") == [f"run bootstrap={bootstrap} at {pod}.coterie.shop.svc.example:9520"]


def test_the_sidecar_joins_its_own_pod(tmp_path: Path) -> None:
    (call,) = run_script(JOIN, tmp_path, "coterie-2", "exit 0")
    assert call.endswith(" at coterie-2.coterie.shop.svc.example:9520")
    words = call.split(" bootstrap=")[0].split()
    assert words[0] == "join"
    check_command(words, environment(JOIN, "coterie-2"))
    with pytest.raises(subprocess.CalledProcessError):
        run_script(JOIN, tmp_path, "coterie-2", "exit 2")

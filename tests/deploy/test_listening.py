"""The addresses on which nodes listen when started as documented."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coterie.transport.addresses import is_loopback, plain_ip
from tests.guides.page import blocks
from tests.support.manifests import command_of, compose
from tests.support.networks import Machines, missing_requirement
from tests.support.pods import NODE, environment
from tests.support.processes.commands import CLUSTERCTL, ROOT, Program
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.root, pytest.mark.timeout(200)]

WAIT = 60.0
POD = "coterie-0.coterie.shop.svc.cluster.local"
PLAIN = """
import socket, ssl, sys
context = ssl.create_default_context(cafile=sys.argv[3])
context.check_hostname = False
with socket.create_connection((sys.argv[1], int(sys.argv[2])), 10) as sock:
    with context.wrap_socket(sock) as secured:
        secured.sendall(b"GET /status HTTP/1.1\\r\\nHost: n1\\r\\n\\r\\n")
        print("answered" if secured.recv(100) else "hung up")
"""
# Linux reports a reset as a broken pipe if the server had closed the connection before the request arrived.
REFUSALS = "CERTIFICATE_REQUIRED|HANDSHAKE_FAILURE|ConnectionReset|BrokenPipe"


@pytest.fixture
def machine(request: pytest.FixtureRequest) -> Iterator[Machines]:
    if reason := missing_requirement():
        pytest.skip(reason)
    with Machines(request.param) as machines:
        yield machines


def listening(machines: Machines) -> set[tuple[str, int, bool]]:
    """Return (protocol, port, reachable from outside) of every listening socket."""
    (name,) = machines.addresses
    printed = subprocess.run(machines.at(name, "ss", "-Hltnu"), capture_output=True, text=True, check=True).stdout
    found = set()
    for line in printed.splitlines():
        protocol, _, _, _, local = line.split()[:5]
        host, _, port = local.rpartition(":")
        found.add((protocol, int(port), host == "*" or not is_loopback(plain_ip(host.partition("%")[0].strip("[]")))))
    return found


def wait_ports(machines: Machines, program: Program, beyond: bool, *more: tuple[str, int, bool]) -> None:
    """Wait until the program listens on exactly the default ports.

    DNS look-ups also open a socket for a moment.
    """
    ports = {("tcp", 9520), ("tcp", 7946), ("udp", 7946), ("tcp", 17946), ("tcp", 17947)}
    try:
        eventually(
            lambda: listening(machines) == {*((*port, beyond) for port in ports), *more}, "it listens on the default ports", within=WAIT
        )
    except AssertionError as error:
        raise AssertionError(f"{error}: {listening(machines)}\n{program.text}") from None


def check_secured(machines: Machines, ca: Path) -> None:
    """Check that every TLS port refuses a client without a certificate."""
    ((name, address),) = machines.addresses.items()
    for port in (9520, 17946, 17947):
        tried = subprocess.run(
            machines.at(name, sys.executable, "-c", PLAIN, address, str(port), str(ca)), capture_output=True, text=True, check=False
        )
        assert "answered" not in tried.stdout, tried
        assert "hung up" in tried.stdout or re.search(REFUSALS, tried.stderr), tried


@pytest.mark.parametrize("by_hand", [False, True])
@pytest.mark.parametrize("machine", ["n1"], indirect=True)
def test_the_readmes_shop_listens_only_on_the_loopback_interface(machine: Machines, tmp_path: Path, by_hand: bool) -> None:
    example = next(block for block in blocks(ROOT / "README.md") if "Cluster.from_env()" in block.text)
    script = tmp_path / "example.py"
    text = example.text.replace("Cluster.from_env()", 'Cluster(node_id="n1", data_dir="n1", bootstrap=True)') if by_hand else example.text
    script.write_text(f"{text}    print('published', flush=True)\n    __import__('threading').Event().wait()\n")
    program = Program(*machine.at("n1", sys.executable, str(script)), cwd=tmp_path)
    try:
        program.wait_line("published", WAIT)
        if by_hand:
            wait_ports(machine, program, beyond=False)
        else:  # the same five sockets, on free ports
            eventually(lambda: [beyond for _, _, beyond in listening(machine)] == [False] * 5, within=WAIT)
    finally:
        program.kill()


@pytest.mark.parametrize("seeds", [("--join", "10.98.0.12:7946"), ("--discovery", "dns", "--dns-names", "nodes.test")])
@pytest.mark.parametrize("machine", ["n1"], indirect=True)
def test_a_node_without_an_ipv4_address_does_not_advertise_loopback(machine: Machines, tmp_path: Path, seeds: tuple[str, ...]) -> None:
    """An earlier version advertised 127.0.0.1 until its restart."""
    run = ("run", "--id", "n1", "--insecure-network", *seeds, "--mem-bind", ":7946", "--data", str(tmp_path / "n1"))
    subprocess.run(machine.at("n1", "ip", "addr", "flush", "dev", "eth0"), check=True)
    refused = subprocess.run(machine.at("n1", CLUSTERCTL, *run), capture_output=True, text=True, timeout=WAIT, check=False)
    assert refused.returncode == 1, refused
    assert "mem_bind=':7946': this machine has no IPv4 address yet" in refused.stderr
    machine.move("n1", machine.addresses["n1"])
    program = Program(*machine.at("n1", CLUSTERCTL, *run))
    try:
        program.wait_line(f"gossip {machine.addresses['n1']}:7946")
    finally:
        program.kill()


@pytest.mark.parametrize("machine", ["n1"], indirect=True)
def test_a_host_name_that_other_machines_can_reach_needs_tls(machine: Machines) -> None:
    """Names are resolved at the start.

    `n1` is the address of eth0, `localhost` is loopback.
    """
    run = ("run", "--id", "n1", "--in-memory", "--raft-addr")
    refused = subprocess.run(machine.at("n1", CLUSTERCTL, *run, "n1:9520"), capture_output=True, text=True, timeout=WAIT, check=False)
    assert refused.returncode == 2
    assert "raft_addr='n1:9520': other machines can reach this address" in refused.stderr
    program = Program(*machine.at("n1", CLUSTERCTL, *run, "localhost:9520"))
    try:
        wait_ports(machine, program, beyond=False)
    finally:
        program.kill()


@pytest.mark.parametrize("machine", ["n1"], indirect=True)
def test_a_compose_node_refuses_clients_without_a_certificate(machine: Machines, tmp_path: Path) -> None:
    services = compose()["services"]
    certs = str(tmp_path / "certs")
    data = str(tmp_path / "data")  # The image sets this variable.
    path = f"{Path(CLUSTERCTL).parent}:{os.environ['PATH']}"

    def start(service: str) -> Program:
        given = {key: value.replace("/certs", certs) for key, value in services[service].get("environment", {}).items()}
        command = [word.replace("/certs", certs) for word in command_of(services[service])]
        return Program(*machine.at("n1", *command, **given, PATH=path, COTERIE_DATA=data))

    made = start("certs")
    try:
        assert made.process.wait(WAIT) == 0, made.text
    finally:
        made.kill()
    program = start("n1")
    try:
        wait_ports(machine, program, True, ("tcp", 17949, False))
        check_secured(machine, tmp_path / "certs/ca.pem")
    finally:
        program.kill()


@pytest.mark.parametrize("machine", [POD], indirect=True)
def test_a_kubernetes_pod_refuses_clients_without_a_certificate(machine: Machines, tmp_path: Path) -> None:
    """Its secret comes from the commands of the deployment page."""
    text = (ROOT / "docs/reference/platforms.md").read_text()
    made = re.search(r"^\$ coterie (tls init --dir pods .*)$", text, re.M)
    assert made is not None
    subprocess.run([CLUSTERCTL, *made[1].split()], cwd=tmp_path, check=True, capture_output=True)
    given = {key: value.replace("/certs", str(tmp_path / "pods")) for key, value in environment(NODE, "coterie-0").items()}
    given |= {"COTERIE_DATA": str(tmp_path / "data"), "COTERIE_GOSSIP_KEY": (tmp_path / "pods/gossip.key").read_text()}
    program = Program(*machine.at(POD, CLUSTERCTL, "run", **given))
    try:
        wait_ports(machine, program, True, ("tcp", 17949, True))
        check_secured(machine, tmp_path / "pods/ca.pem")
        probe = subprocess.run(machine.at(POD, CLUSTERCTL, "probe", "live", **given), capture_output=True, text=True, check=False)
        assert probe.returncode == 0, probe
    finally:
        program.kill()

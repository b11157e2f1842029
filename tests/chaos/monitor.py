"""Lets a campaign watch its machines. It needs a network namespace of its own."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tests.chaos.remote import NODES
from tests.support.networks import SUBNET, Machines, ip
from tests.support.processes.prometheus import Prometheus

MONITOR: Final = f"{SUBNET}.253"
PORT: Final = 17946  # of the management API


def join_network(network: Machines) -> None:
    switch = network.namespace("switch")
    ip("link", "add", "eth0", "type", "veth", "peer", "name", "monitor", "netns", switch)
    ip("-n", switch, "link", "set", "monitor", "master", "bridge", "up")
    ip("addr", "add", f"{MONITOR}/24", "dev", "eth0")
    for device in "lo", "eth0":
        ip("link", "set", device, "up")


def export_certificate(environment: Mapping[str, str], home: Path, *flags: str) -> None:
    export = [sys.executable, "-m", "coterie", "tls", "export", str(home), *flags]
    subprocess.run(export, env=environment, stdout=subprocess.DEVNULL, check=True)


def prometheus_for(network: Machines, environment: Mapping[str, str], home: Path, rules: str) -> Prometheus:
    """Return a Prometheus for the hosts, and write its certificates to `home`."""
    export_certificate(environment, home)
    tls = {"ca_file": "ca.pem", "cert_file": "client.pem", "key_file": "client-key.pem", "server_name": "localhost"}
    targets = [{"targets": [f"{network.addresses[host]}:{PORT}"], "labels": {"instance": host}} for host in NODES]
    return Prometheus(home, {"shop": {"scheme": "https", "tls_config": tls, "static_configs": targets}}, rules)

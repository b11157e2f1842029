"""Compose's own parser reads the files in `deploy/`, which needs no engine.

`make compose-files` installs that program, and runs these tests.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from typing import Any

import pytest

from tests.chaos.containers.stage import COMPOSE_FILES, ROOT

pytestmark = pytest.mark.skipif(shutil.which("docker-compose") is None, reason="docker-compose is missing; run `make compose-files`")


def parse(file: str, secret: str) -> subprocess.CompletedProcess[str]:
    command = ["docker-compose", "--env-file", os.devnull, "--file", file, "config", "--format", "json"]
    return subprocess.run(command, cwd=ROOT, env=os.environ | {"COTERIE_SECRET": secret}, capture_output=True, text=True, check=False)


def services_of(file: str) -> dict[str, Any]:
    parsed = parse(file, secret="unused")
    assert (parsed.returncode, parsed.stderr) == (0, "")
    services: dict[str, Any] = json.loads(parsed.stdout)["services"]
    return services


@pytest.mark.parametrize("file", COMPOSE_FILES)
def test_every_mount_is_a_named_volume_at_an_absolute_path(file: str) -> None:
    mounts = [mount for service in services_of(file).values() for mount in service.get("volumes", [])]
    assert {mount["target"] for mount in mounts} - {"/certs"} == {"/data"}
    assert all(mount["type"] == "volume" and mount["source"] for mount in mounts)


def test_the_replicas_need_a_secret() -> None:
    parsed = parse("deploy/shop/compose.yaml", secret="")
    assert parsed.returncode != 0 and "coterie secret" in parsed.stderr


def test_the_workers_stop_before_every_replica() -> None:
    services = services_of("deploy/shop/compose.yaml")
    assert set(services["worker"]["depends_on"]) == set(services) - {"worker"}


def test_on_one_host_the_node_stops_last_and_has_its_own_image() -> None:
    services = services_of("deploy/shop/one-host.yaml")
    node = services.pop("node")
    for service in services.values():
        assert set(service["depends_on"]) == {"node"}
        assert service["image"] != node["image"]


@pytest.mark.parametrize("file", ["deploy/shop/compose.yaml", "deploy/shop/one-host.yaml"])
def test_the_health_check_of_a_web_server_asks_its_port(file: str) -> None:
    servers = [service for service in services_of(file).values() if "ports" in service]
    assert servers
    for server in servers:
        assert f"/dev/tcp/127.0.0.1/{server['ports'][0]['target']} " in server["healthcheck"]["test"][-1]

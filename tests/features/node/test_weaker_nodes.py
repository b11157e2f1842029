"""A process refuses a standalone node of its host that lacks one of its protections."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie import AsyncCluster, Cluster, ConfigError
from coterie.transport.secret import new_secret
from tests.support.ports import free_entry
from tests.support.processes.commands import CLUSTERCTL, Program
from tests.support.processes.nodes import node_of
from tests.support.processes.services import ALONE_ON_DISK, clusterctl_run
from tests.support.waiting import eventually

WAIT = 60
SECRET, KEY = new_secret(), new_secret()
ARCHIVE = "file:///mnt/backups/shop"  # The nodes that lack an archive never open it.
TLS = {"tls_enable": True, "tls_cert": "/etc/shop/cert.pem", "tls_key": "/etc/shop/key.pem"}


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    """The settings of a standalone node without any protection."""
    directory = tmp_path_factory.mktemp("plain")
    with clusterctl_run(directory):
        yield ALONE_ON_DISK | {"data_dir": directory, "request_timeout": WAIT}


@contextlib.contextmanager
def one_host(directory: Path, *flags: str) -> Iterator[dict[str, Any]]:
    """Run a standalone node with `hosts`, and yield the settings of its service."""
    hosts = free_entry()
    node = Program(CLUSTERCTL, "run", "--hosts", hosts, "--data", str(directory), *flags)
    try:
        eventually(lambda: node_of(directory), "the node listens", within=WAIT)
        yield {"hosts": hosts, "data_dir": directory, "request_timeout": WAIT}
    finally:
        node.kill()


@pytest.mark.parametrize(
    ("given", "lacking"),
    [
        ({"secret": SECRET}, "a secret or TLS"),
        ({"secret_file": "/etc/shop/secret"}, "a secret or TLS"),
        (TLS, "TLS"),
        (TLS | {"tls_ca": "/etc/shop/ca.pem", "auth_file": "/etc/shop/tokens"}, "TLS or tokens"),
        ({"archive": ARCHIVE}, "an archive"),
        ({"archive": ARCHIVE, "archive_key": "none"}, "an archive"),
        ({"archive": ARCHIVE, "archive_key": KEY}, "an archive or an archive key"),
        ({"archive": ARCHIVE, "archive_key_file": "/etc/shop/key"}, "an archive or an archive key"),
        ({"archive": ARCHIVE, "worker": False}, "an archive"),
        ({"archive": ARCHIVE, "worker": False, "node_id": ""}, "an archive"),
    ],
    ids=lambda value: "+".join(value) if isinstance(value, dict) else value,
)
def test_the_error_names_all_that_the_node_lacks(plain: dict[str, Any], given: dict[str, Any], lacking: str) -> None:
    with pytest.raises(ConfigError, match=f"the standalone node n1 runs without {lacking}, unlike this process") as refused:
        Cluster(**plain | given).start().stop()
    assert SECRET not in str(refused.value) and KEY not in str(refused.value)


def test_asyncio_refuses_too(plain: dict[str, Any]) -> None:
    async def main() -> None:
        async with AsyncCluster(**plain, archive=ARCHIVE):
            pass

    with pytest.raises(ConfigError, match="runs without an archive"):
        asyncio.run(main())


def test_other_differences_are_no_obstacle(plain: dict[str, Any]) -> None:
    with Cluster(**plain, cache_size="64MiB") as cluster:
        assert cluster.publish("differing", b"").seq == 1


def test_the_credential_of_one_host_is_no_secret(tmp_path: Path) -> None:
    with one_host(tmp_path) as settings, pytest.raises(ConfigError, match="runs without a secret or TLS"):
        Cluster(**settings, secret=SECRET, bootstrap_expect=1).start().stop()


def test_a_node_with_a_secret_serves_rotations_but_no_client_that_expects_an_archive(tmp_path: Path) -> None:
    with one_host(tmp_path, "--secret", SECRET, "--bootstrap-expect", "1") as settings:
        with Cluster(**settings, secret=f"{SECRET},{new_secret()}") as rotating:
            assert rotating.publish("t", b"").seq == 1
        with Cluster(**settings) as without_secret:
            assert without_secret.publish("t", b"").seq == 2
        client = settings | {"data_dir": "", "secret": SECRET}
        with Cluster(**client) as without_archive:
            assert without_archive.publish("t", b"").seq == 3
        with pytest.raises(ConfigError, match="runs without an archive"):
            Cluster(**client, archive=ARCHIVE).start().stop()


def test_a_node_that_the_service_has_started_is_used_until_it_restarts(tmp_path: Path) -> None:
    (archive := tmp_path / "archive").mkdir()
    old = {"hosts": free_entry(), "data_dir": tmp_path / "data", "secret": SECRET, "bootstrap_expect": 1, "request_timeout": WAIT}
    new = old | {"archive": archive.as_uri()}
    with Cluster(**old), Cluster(**new) as process, Cluster(**new | {"data_dir": ""}) as client:
        assert [process.publish("t", b"").seq, client.publish("t", b"").seq] == [1, 2]

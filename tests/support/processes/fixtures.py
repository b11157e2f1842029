"""Fixtures that start the processes of a service, and end their node."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes.nodes import node_of
from tests.support.processes.scripts import forking_nodes
from tests.support.processes.services import Service, kill_node


@pytest.fixture(scope="module")
def forked_nodes() -> Iterator[None]:
    """Save the imports of each node's process, in a module that does not test how this process starts."""
    with forking_nodes():
        yield


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    """A data directory. Its node is killed at the end."""
    yield tmp_path / "n1"
    if node_of(tmp_path / "n1"):
        kill_node(tmp_path / "n1")


@pytest.fixture
def services(directory: Path) -> Iterator[Callable[..., Service]]:
    with contextlib.ExitStack() as stack:

        def start(**arguments: Any) -> Service:
            service = Service(directory, **arguments)
            stack.callback(service.kill)
            return service

        yield start

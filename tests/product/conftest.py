"""Fixtures of the tests with real nodes."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.product.nodes import node_of
from tests.product.services import Service, kill_node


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

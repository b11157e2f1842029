"""Pytest fixtures for testing a service.

To use them, add this line to `conftest.py`:

    pytest_plugins = ["coterie.pytest_plugin"]

`coterie_cluster` is a `LocalCluster` of three nodes without a handler. `coterie_clusters(handler=Orders)` starts other clusters.
All clusters stop after the test.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

import pytest

from coterie.testing import LocalCluster


@pytest.fixture
def coterie_clusters() -> Iterator[Callable[..., LocalCluster]]:
    """A function that starts a cluster. It has the same arguments as `LocalCluster`."""
    with contextlib.ExitStack() as opened:
        yield lambda *args, **kwargs: opened.enter_context(LocalCluster(*args, **kwargs))


@pytest.fixture
def coterie_cluster(coterie_clusters: Callable[..., LocalCluster]) -> LocalCluster:
    """A healthy cluster of three nodes."""
    return coterie_clusters()

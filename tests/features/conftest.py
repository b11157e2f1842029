"""Fixtures of the tests with real nodes."""

from tests.support.processes.fixtures import directory, forked_nodes, services

__all__ = ["directory", "forked_nodes", "services"]

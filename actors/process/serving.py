"""The supervisor of a node that can have a port for clients.

The port builds on the server of the local socket, which is above the plain supervisor.
"""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Iterator
from typing import Any

from coterie.actors.config import Config
from coterie.actors.runtime import forks
from coterie.actors.runtime.imports import IMPORTING
from coterie.actors.supervisor import Supervisor


class ServingSupervisor(Supervisor):
    """A `Supervisor` that opens `Config.client_addr`. All nodes use this class."""

    def _open_client_port(self) -> None:
        with IMPORTING:
            from coterie.actors.process.client_port import open_port

        open_port(self.config, self._ref, self._components)


@contextlib.contextmanager
def private_socket(config: Config, node: Any) -> Iterator[str]:
    """Serve a node that runs in a thread in a temporary directory, and yield that."""
    with IMPORTING:
        from coterie.actors.process.server import ServiceServer

    directory, owner = tempfile.mkdtemp(prefix="coterie-"), forks.count
    server = None
    try:
        server = ServiceServer.start(config.replace(data_dir=directory), node)
        yield directory
    finally:
        if owner == forks.count:  # a fork gets here when it drops its copy
            if server is not None:
                server.stop()
            shutil.rmtree(directory, ignore_errors=True)

"""The supervisor of a node that can have a port for clients.

The port builds on the server of the local socket, which is above the plain supervisor.
"""

from __future__ import annotations

from coterie.actors.runtime.imports import IMPORTING
from coterie.actors.supervisor import Supervisor


class ServingSupervisor(Supervisor):
    """A `Supervisor` that opens `Config.client_addr`. All nodes use this class."""

    def _open_client_port(self) -> None:
        with IMPORTING:
            from coterie.actors.process.client_port import open_port

        open_port(self.config, self._ref, self._components)

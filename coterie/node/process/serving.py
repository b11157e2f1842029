"""The supervisor of a node that can have a port for clients.

The port builds on the server of the local socket, which is above the plain supervisor.
"""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Iterator
from functools import partial
from typing import Any

# This import plugs in the support for nodes of go-cluster.
import coterie.node.gocluster  # noqa: F401
from coterie.actors.config import Config, has_own_credential
from coterie.actors.config.hosts import parse_hosts
from coterie.actors.config.protections import lacking_in
from coterie.actors.errors import BindFailed
from coterie.actors.host_process import forks
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.runtime import LightFuture, run_in_thread
from coterie.actors.runtime.actor import Crash
from coterie.node.replica import wait_for_own_name
from coterie.node.supervisor import Supervisor
from coterie.transport.addresses import parse_address


class ServingSupervisor(Supervisor):
    """A `Supervisor` that opens `Config.client_addr`. All nodes use this class."""

    is_standalone = False

    @classmethod
    def start(cls, *args: Any, **kwargs: Any) -> Any:
        ref = super().start(*args, **kwargs)
        if args[0].hosts and not args[0].is_explicit("mem_bind"):
            ref.actor._watch_address(args[0])
        return ref

    @property
    def own_token(self) -> str:
        """The token that one host has made at its start, or ""."""
        return "" if self._components.credential is None else self._components.credential.token

    def _watch_address(self, given: Config) -> None:
        """Fail if the node turns out to listen at the wrong address, so that it restarts."""

        def looked_up(outcome: LightFuture) -> None:
            if (error := outcome.get()) is not None:
                self._fail_closed(Crash("address", error, fatal=True))

        self.when_done(run_in_thread(f"{self.node}/address", partial(wait_for_own_name, given, self.config, self.actor_stopped)), looked_up)

    def _open_client_port(self) -> None:
        with IMPORTING:
            from coterie.node.process.client_port import open_port

        try:
            open_port(self.config, self._ref, self._components, lacking_in(self.config) if self.is_standalone else ())
        except BindFailed as error:
            if not _is_only_for_root(self.config):
                raise
            self.log.warning("the programs of root can't use this node, unless root runs it: %s", error)


class StandaloneSupervisor(ServingSupervisor):
    """The supervisor of `coterie run`, which never takes the settings of a service."""

    is_standalone = True


def _is_only_for_root(config: Config) -> bool:
    """Return whether one host has a port for clients that nobody has asked for."""
    if not has_own_credential(config):
        return False
    return parse_address(config.client_addr).port == parse_hosts(config.hosts)[0].ports.client


@contextlib.contextmanager
def private_socket(config: Config, node: Any) -> Iterator[str]:
    """Serve a node that runs in a thread in a temporary directory, and yield that."""
    with IMPORTING:
        from coterie.node.process.server import ServiceServer

    directory, owner = tempfile.mkdtemp(prefix="coterie-"), forks.count
    server = None
    try:
        server = ServiceServer.start(config.replace(data_dir=directory), node)
        yield directory
    finally:
        if owner == forks.count:  # Only the owner cleans up. A forked child also gets here when it drops its copy.
            if server is not None:
                server.stop()
            shutil.rmtree(directory, ignore_errors=True)

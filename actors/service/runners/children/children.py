"""The children of one cluster object: a pool for tasks, and one for jobs."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable
from typing import Any

from coterie.actors.config import Config
from coterie.actors.process.launch import with_absolute_paths
from coterie.actors.service.link import Link, in_thread
from coterie.actors.service.link.start import socket_for_children
from coterie.actors.service.runners.children import role, telemetry
from coterie.actors.service.runners.children.application import Application
from coterie.actors.service.runners.children.messages import Setup
from coterie.actors.service.runners.children.origins import Identity
from coterie.actors.service.runners.children.pool import Pool
from coterie.actors.service.runners.worker_settings import WorkerSettings
from coterie.transport.logs import Log


class Children:
    """Starts nothing until a pool is asked for. See `pool.Blueprint`.

    Args:
        identity: That of the cluster object.
        config: The settings with which `ref` was started.
    """

    def __init__(self, identity: Identity, settings: WorkerSettings, node: str, config: Config, ref: Link) -> None:
        self.settings, self.log = settings, Log(f"coterie.{node}.children", node, "children")
        self._identity, self._node, self._config, self._ref = identity, node, with_absolute_paths(config), ref
        self._application = Application((), (), (), None)
        self._pools: dict[str, Pool] = {}
        self._lock = threading.Lock()
        self._way: Config | None = None
        self._resources = contextlib.ExitStack()

    def update(self, application: Application) -> None:
        """Let each child import a changed application before its next call."""
        if application != self._application:
            self._application = application

    def application(self) -> Application:
        return self._application

    def setup(self) -> Setup:
        measures = bool(self.settings.max_memory)
        limits = sys.getrecursionlimit(), sys.get_int_max_str_digits()  # the main function may have set them
        return Setup(self._way_to_node(), self._identity, self._application, telemetry.observers(), list(sys.argv), measures, *limits)

    @property
    def failure(self) -> str:
        """See `Pool.failure`."""
        return next((pool.failure for pool in tuple(self._pools.values()) if pool.failure), "")

    def _way_to_node(self) -> Config:
        with self._lock:
            if self._way is None and self._config.is_client:
                self._way = role.without_work(self._config)
            elif self._way is None:
                directory = self._config.data_dir
                if in_thread(self._ref):
                    directory = self._resources.enter_context(socket_for_children(self._config.replace(node_id=self._node), self._ref))
                limits: dict[str, Any] = {"request_timeout": self._config.request_timeout, "max_payload": self._config.max_payload}
                self._way = Config(node_id=self._node, data_dir=directory, worker=False, **limits)
            return self._way

    def pool(self, kind: str, resized: Callable[[int], object]) -> Pool:
        """Return the pool for jobs or for tasks. Only the runner's thread calls this."""
        if kind not in self._pools:
            self._pools[kind] = Pool(self, 0) if kind == "job" else Pool(self, self.settings.processes, resized)
        return self._pools[kind]

    def close(self) -> None:
        """End all children, and wait for that."""
        pools = tuple(self._pools.values())
        for pool in pools:
            pool.close()
        for pool in pools:
            pool.join()
        self._resources.close()

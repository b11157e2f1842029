"""Starts a node in a thread or in its own process, as `Config.isolation` says."""

from __future__ import annotations

import sys
from typing import Any

import pykka

from coterie.actors.config import Config
from coterie.actors.errors import ConfigError
from coterie.actors.node_id import with_node_id
from coterie.actors.runtime import forks, green
from coterie.actors.runtime.imports import IMPORTING


class ClusterSupervisor(pykka.ThreadingActor):
    """The actor of a whole node."""

    @classmethod
    def start(cls, *args: Any, **kwargs: Any) -> Any:
        """Start a node, or connect to the one that serves the data directory.

        Takes a `Config`, and returns the reference that accepts all requests.

        Raises:
            ConfigError, StorageError, BindFailed: The node can't start.
        """
        if len(args) != 1 or not isinstance(args[0], Config) or kwargs:
            raise TypeError("ClusterSupervisor.start takes one argument, a Config")
        config = args[0]
        if config.runs_in_thread and (library := green.patcher()):
            raise ConfigError(
                "isolation",
                config.isolation,
                f"a node can't run in a thread of this process, because {library} has replaced threads with greenlets, and gRPC and the disk "
                "would block them all; set a data_dir and leave isolation at 'auto', so that the node gets its own process",
            )
        if not config.is_client:
            config = with_node_id(config)
        forks.prepare_uwsgi()
        if config.switch_interval:
            sys.setswitchinterval(config.switch_interval)
        if config.runs_in_thread:
            with IMPORTING:
                from coterie.actors.supervisor import Supervisor
            return Supervisor.start(config)
        with IMPORTING:
            from coterie.actors.service.reference import SharedRef
        return SharedRef(config)

"""Starts a node in a thread or in its own process, as `Config.isolation` says."""

from __future__ import annotations

import contextlib
import sys
import time
from pathlib import Path
from typing import Final

import attrs

from coterie.actors.config import Config, development
from coterie.actors.disk import address_space, reservation
from coterie.actors.disk.node_id import with_node_id
from coterie.actors.disk.os_errors import storage_errors
from coterie.actors.errors import ConfigError, CoterieError, Unreachable
from coterie.actors.host_process import forks, frozen_time, green
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.messages import GetFailure, Status
from coterie.sdk.link import Link, child_role, innermost, users

RETRY_PAUSE: Final = 0.1  # A child waits this many seconds between two attempts to connect.
SILENCE: Final = 0.25  # A node that gives no answer for this many seconds may be hanging.


def open_link(config: Config) -> Link:
    """Start a node or connect to one. See `ClusterSupervisor.start`."""
    frozen_time.keep_real_clocks()
    config = development.apart_from_tests(config)
    client = config.is_client or users.is_other_user(config)
    in_thread = config.runs_in_thread and not client
    if child_role.is_child() and not client:
        return _connect_child(config)
    development.apart_from_production(config)
    users.protect_service(config)
    if in_thread and (library := green.patcher()):
        raise ConfigError(
            "isolation",
            config.isolation,
            f"a node can't run in a thread of this process, because {library} has replaced threads with greenlets, and gRPC and the disk "
            "would block them all; set a data_dir and leave isolation at 'auto', so that the node gets its own process",
        )
    guest = not config.node_id and not config.hosts  # A guest has no settings with which a node could start.
    if guest:
        config = attrs.evolve(config, node_id=_running_node(config))
    elif not client:
        config = with_node_id(config)
    if config.hosts or config.development:
        development.warn_of_copy(config)
    if not client:
        address_space.warn_if_low()
    forks.prepare_uwsgi()
    if config.switch_interval:
        sys.setswitchinterval(config.switch_interval)
    if in_thread:
        with IMPORTING:
            from coterie.node.process.serving import ServingSupervisor
        ref: Link = development.start_node(config, ServingSupervisor.start)
    else:
        with IMPORTING:
            from coterie.sdk.link.reference import SharedRef
        ref = SharedRef(config, guest, client)
    if config.development and not config.is_client:
        development.announce(config, ref.addresses())
    return ref


def awaits_node(config: Config) -> bool:
    """Return whether `open_link` needs a node that is silent or started elsewhere."""
    if config.is_client or users.is_other_user(config):
        return True
    # Only the stack of the calling thread shows whether a test is running.
    if config.runs_in_thread or development.apart_from_tests(config) is not config:
        return False
    frozen_time.keep_real_clocks()
    with IMPORTING:
        from coterie.sdk.link.asking import ask_node
    directory = Path(config.data_dir)
    silent_at = time.monotonic() + SILENCE
    with contextlib.suppress(CoterieError, OSError):  # `open_link` reports these errors.
        try:
            ask_node(directory, GetFailure(), SILENCE)
        except Unreachable:
            return time.monotonic() >= silent_at or reservation.holds(directory)
    return False


def is_starting(config: Config) -> bool:
    """Return whether some process is starting the node of the data directory."""
    with IMPORTING:
        from coterie.node.ipc.launch import lock_directory, unlock
    try:
        if config.data_dir:
            unlock(lock_directory(Path(config.data_dir), patience=0.0))
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _connect_child(config: Config) -> Link:
    """Connect a child process to a running node. It never starts one."""
    if not config.data_dir:
        raise ConfigError(
            "data_dir", "", "a child process can't start a node; use the cluster object of its function, or one with a data_dir"
        )
    with IMPORTING:
        from coterie.sdk.link.reference import SharedRef
    until = time.monotonic() + config.request_timeout
    while True:
        try:
            return SharedRef(attrs.evolve(config, node_id=config.node_id or _running_node(config)), guest=True)
        except Unreachable:  # The worker may be starting the next node.
            if time.monotonic() >= until:
                raise
        time.sleep(RETRY_PAUSE)


def socket_for_children(config: Config, node: object) -> contextlib.AbstractContextManager[str]:
    """Let other processes use a node in a thread. The block gets their `data_dir`."""
    with IMPORTING:
        from coterie.node.process.serving import private_socket
    return private_socket(config, innermost(node))


def _running_node(config: Config) -> str:
    """Return the id of the node that serves the data directory. Raises Unreachable."""
    with IMPORTING:
        from coterie.sdk.link.asking import ask_node
    with storage_errors(Path(config.data_dir)):
        return ask_node(Path(config.data_dir), Status(local=True), config.request_timeout).answered_by

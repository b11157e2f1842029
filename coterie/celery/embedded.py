"""Lets the worker of Celery's fixtures run in the tests of a Django project.

There, the project's node runs in a thread, and ends with each test. Forked children reach it through a socket.
For a worker that serves several tests, Celery moves to a temporary node. Both last until the end of the test in which the worker stops.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import shutil
import tempfile
from typing import Any, Final

from celery import signals
from celery.concurrency import get_implementation, prefork
from celery.contrib.testing.worker import TestWorkController, test_worker_stopped

from coterie.celery import channel, process
from coterie.cluster import Cluster
from coterie.django import isolation, project
from coterie.sdk.link.start import socket_for_children


class _Workers:
    """The workers that run, and what was set up for them."""

    def __init__(self) -> None:
        self._running: list[Any] = []
        self._resources = contextlib.ExitStack()
        self._directory = ""  # where forked children find a node
        self._pid = 0  # of the process that owns the resources

    def starts(self, worker: Any) -> None:
        if not isinstance(worker, TestWorkController):
            return
        self._running.append(worker)
        if self._directory or process.cluster() is not project.cluster:
            return
        self._pid = os.getpid()
        if not isolation.within_one_test():
            self._start_node()
        elif issubclass(get_implementation(worker.pool_cls), prefork.TaskPool):
            self._directory = self._resources.enter_context(socket_for_children(project.cluster.config, project.cluster.ref))

    def _start_node(self) -> None:
        self._directory = tempfile.mkdtemp(prefix="coterie-")
        self._resources.callback(shutil.rmtree, self._directory, ignore_errors=True)
        config = project.cluster.config.replace(data_dir=self._directory, isolation="process", app_handlers=None)
        cluster = self._resources.enter_context(Cluster(config))
        process.use(cluster)
        self._resources.callback(process.use, None)
        channel.move_all(project.cluster, cluster)
        self._resources.callback(channel.move_all, cluster, project.cluster)

    def child_starts(self, **_: Any) -> None:
        if self._directory:
            project.cluster.rejoin(self._directory)

    def stopped(self, worker: Any, **_: Any) -> None:
        """Forget the worker, and those that have failed before they were ready."""
        self._running = [each for each in self._running if each is not worker and each._on_started.is_set()]

    def release(self) -> None:
        """Undo the setup, unless a worker still runs."""
        if not self._running and self._pid == os.getpid():
            self._directory = ""
            self._resources.close()


WORKERS: Final = _Workers()

signals.worker_process_init.connect(WORKERS.child_starts)
test_worker_stopped.connect(WORKERS.stopped)
isolation.BETWEEN_TESTS.append(WORKERS.release)
atexit.register(WORKERS.release)  # no test follows the last `tearDownClass` of unittest

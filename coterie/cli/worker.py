"""Implements `coterie worker`, a process that only runs functions.

The exit code is 2 if the application or its settings must be changed, and 1 if another attempt may succeed.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import os
import sys
import threading
import traceback
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import pykka

from coterie.actors.config import environment
from coterie.actors.errors import ConfigError, CoterieError, InvalidRequest, describe
from coterie.actors.messages import GetFailure
from coterie.actors.runtime import Ref, run_in_thread
from coterie.aio import AsyncCluster
from coterie.cli.output import FAILED, REFUSED, CommandError
from coterie.cli.run import CHECK_INTERVAL, FILES, ServiceManager, outlive_reloads, restore_signals, stop_signals
from coterie.cluster import Cluster
from coterie.logs import FLUSH_TIMEOUT, configure
from coterie.sdk.calls.green_loops import private_loop
from coterie.sdk.futures import resolved
from coterie.taskqueue.tasks import worker_settings
from coterie.taskqueue.tasks.options import DEFAULT_QUEUE
from coterie.transport import logs

LOG: Final = logs.Log("coterie.worker")


def run_worker(target: str, log_level: str, log_format: str, flags: Mapping[str, Any] | None = None) -> None:
    """Run the cluster object `target` until a signal arrives. Raises CommandError."""
    apply_flags(flags or {})
    outlive_reloads()
    handler = configure(log_level, log_format, sys.stderr)  # before the import, so that the application can replace it
    try:
        work_until_stopped(load_cluster(target), target)
    finally:
        logs.backlog.drain(FLUSH_TIMEOUT)
        handler.close()


def apply_flags(flags: Mapping[str, Any]) -> None:
    """Let flags override the worker settings. Raises CommandError.

    Args:
        flags: {field of `Config`: value, or None if the flag is absent}.
    """
    if any(not queue.strip() for queue in flags.get("queues") or ()):  # as in --queue "$UNSET"
        raise CommandError("--queue is empty; give the name of a queue, or remove the flag to run all queues")
    try:
        worker_settings.override(flags)
    except ConfigError as error:
        name = "queue" if error.field == "queues" else error.field.replace("_", "-")
        source = f"--{name}" if flags.get(error.field) else environment.variable(error.field.removeprefix("COTERIE_").lower())
        raise CommandError(f"{source} {error.value!r}: {error.remedy}") from None


def work_until_stopped(cluster: Cluster | AsyncCluster, target: str) -> None:
    """Run the functions of a cluster object until a signal arrives.

    `target` names the object in messages. Raises CommandError.
    """
    over = threading.Event()
    os.register_at_fork(after_in_child=restore_signals)
    with stop_signals(over, ServiceManager(), LOG) as stopped_by, _start_errors(target):
        cluster._functions.insist_on_work()
        if isinstance(cluster, AsyncCluster):
            with private_loop():
                asyncio.run(_work_async(cluster, target, over, stopped_by))
        else:
            with cluster:
                _work(cluster, target, over, stopped_by)


def load_cluster(target: str) -> Cluster | AsyncCluster:
    """Import the cluster object MODULE:NAME. Raises CommandError."""
    module_name, _, path = target.partition(":")
    if not all(part.isidentifier() for part in (*module_name.split("."), *path.split("."))):
        raise CommandError(f"{target!r} is not MODULE:NAME; for the variable `cluster` in shop/app.py, give shop.app:cluster")
    sys.path.insert(0, str(Path.cwd()))
    try:
        found: Any = importlib.import_module(module_name)
    except (Exception, SystemExit) as error:  # noqa: BLE001 - this is application code
        if isinstance(error, ModuleNotFoundError) and f"{module_name}.".startswith(f"{error.name}."):
            raise CommandError(f"there is no module {module_name!r} in {Path.cwd()} or on Python's path; change the directory") from None
        traceback.print_exception(error)  # the fault is in the application, so its author needs the line
        raise CommandError(f"importing {module_name} failed: {describe(error)}") from None
    names = [name for name, value in vars(found).items() if issubclass(type(value), (Cluster, AsyncCluster))]
    remedy = f"give {module_name}:{names[0]}" if names else "give a variable that holds a Cluster or an AsyncCluster"
    try:
        for name in path.split("."):
            found = getattr(found, name)
    except AttributeError:
        raise CommandError(f"{module_name} has no {path!r}; {remedy}") from None
    if not isinstance(found, (Cluster, AsyncCluster)):
        raise CommandError(f"{target} has the type {type(found).__name__}; {remedy}")
    return found


@contextlib.contextmanager
def _start_errors(target: str) -> Iterator[None]:
    try:
        yield
    except CoterieError as error:
        for_good = isinstance(error, InvalidRequest) or (isinstance(error, ConfigError) and error.field not in FILES)
        raise CommandError(f"{target} did not start: {error}", FAILED if for_good else REFUSED) from None


async def _work_async(cluster: AsyncCluster, target: str, over: threading.Event, stopped_by: list[str]) -> None:
    async with cluster:
        await resolved(run_in_thread("cli-worker", lambda: _work(cluster, target, over, stopped_by)))


def _work(cluster: Cluster | AsyncCluster, target: str, over: threading.Event, stopped_by: list[str]) -> None:
    """Wait until `over` is set. Raises CommandError if there is nothing to wait for."""
    functions, manager, ref = cluster._functions, ServiceManager(), cluster.ref
    queues = sorted({task.options.queue for task in functions.tasks.values()})
    for unknown in sorted(functions.settings.queues - {*queues, DEFAULT_QUEUE}):
        problem = f"{target} has no task with the queue {unknown!r}; its queues: {', '.join(queues) or 'none'}"
        if queues and not functions.served_tasks():
            raise CommandError(problem)
        LOG.warning("%s", problem)
    tasks = [task.name for task in functions.served_tasks()]
    kinds = {
        "tasks": tasks,
        "jobs": list(functions.jobs),
        "topic functions": list(functions.receivers.topics),
        "actors": list(functions.actors),
    }
    if not functions.tasks and not any(kinds.values()) and not cluster._node_config().app_handlers:
        raise CommandError(
            f"{target} has no tasks, jobs or topic functions, and no actors; let its module import the modules that define them"
        )
    known = "; ".join(f"{kind}: {', '.join(names)}" for kind, names in kinds.items() if names) or "handlers"
    LOG.info("worker %d is running (%s); SIGTERM or Ctrl+C stops it", os.getpid(), known)
    manager.ready("running")
    while not over.wait(min(CHECK_INTERVAL, manager.ping_interval or CHECK_INTERVAL)):
        if failure := _failure(ref):
            raise CommandError(f"the node of {target} failed: {failure}", REFUSED)
        if functions._children is not None and (failure := functions._children.failure):
            raise CommandError(f"no child process of {target} has started for a minute: {failure}; start the worker again", REFUSED)
        manager.ping()
    manager.stopping("stopping")
    if stopped_by[0] == "SIGHUP":
        LOG.info("worker %d has got SIGHUP from its terminal; start it with nohup if it should continue", os.getpid())
    LOG.info("worker %d is stopping, and its functions have their grace period; a second signal ends it at once", os.getpid())


def _failure(ref: Any) -> object:
    """Return why this process can't work any longer, or None."""
    with contextlib.suppress(pykka.Timeout, pykka.ActorDeadError):
        if isinstance(ref, Ref) and (failure := ref.ask(GetFailure(), timeout=CHECK_INTERVAL)):  # a shared node is restarted instead
            return failure
    return None if ref.is_alive() else "it has stopped"

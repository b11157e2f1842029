"""The options of a task's function."""

from __future__ import annotations

from typing import NamedTuple

from coterie.actors.state.task_commands import CHILDREN, THREADS


class TaskOptions(NamedTuple):
    """The arguments of `Cluster.task`. Durations are seconds. 0 means no limit.

    Attributes:
        process: The function runs in a child process.
        shared: It is a plain function without its own `concurrency`, so it shares `task_threads` with the others.
        function, hooks: See `Work`.
        on_loop: Its calls wait for an event loop of this process, which other code may block. The runner sets this.
    """

    name: str
    concurrency: int = 4
    limit: int = 0
    retries: int = 3
    backoff: float = 1.0
    timeout: float = 0.0
    keep: float = 3600.0
    grace: float = 10.0
    ttl: float = 10.0
    queue: str = "default"
    process: bool = False
    shared: bool = False
    function: str = ""
    hooks: tuple[str, ...] = ()
    on_loop: bool = False

    @property
    def pool(self) -> str:
        """See `Work.pool`."""
        return CHILDREN if self.process else THREADS if self.shared else ""

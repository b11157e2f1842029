"""The settings that say how much one process works, and on which queues.

They come from `Config`, unless a flag of `coterie worker` overrides them. The node never sees them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from coterie.actors.config import Config
from coterie.actors.config.fields import split_csv

_flags: Final[dict[str, Any]] = {}  # The flags apply to all cluster objects, because the application may start one while it is imported.


class WorkerSettings(NamedTuple):
    """The fields of `Config` with these names. Empty `queues` stands for all."""

    queues: frozenset[str] = frozenset()
    task_threads: int = 8
    processes: int = 2
    max_tasks: int = 0
    max_memory: int = 0

    @classmethod
    def of(cls, config: Config) -> WorkerSettings:
        config = config.replace(**_flags) if _flags else config
        return cls(frozenset(split_csv(config.queues)), config.task_threads, config.processes, config.max_tasks, config.max_memory)

    def serves(self, queue: str) -> bool:
        """Return whether this process runs the tasks of a queue."""
        return not self.queues or queue in self.queues


def override(flags: Mapping[str, Any]) -> None:
    """Let flags replace the settings of cluster objects that start from now on.

    Args:
        flags: {field of `Config`: value}. None and an empty list count as not given.

    Raises:
        ConfigError: A value is invalid.
    """
    given = {name: value for name, value in flags.items() if value not in (None, (), [])}
    Config(node_id="flags", **given)
    _flags.clear()
    _flags.update(given)

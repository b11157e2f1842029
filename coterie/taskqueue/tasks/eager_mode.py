"""Says for which cluster objects `enqueue` runs a task at once. See `eager`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final, Protocol

if TYPE_CHECKING:
    from coterie.state.tasks.commands import Enqueue, TaskRecord


class EagerMode(Protocol):
    """Runs tasks inside `enqueue`, and remembers them. No node knows them."""

    @property
    def records(self) -> Mapping[str, TaskRecord]:
        """The latest tasks, by id."""

    def run(self, task: Any, command: Enqueue) -> None:
        """Run a call of `task`. That is a `Task`, whose module imports this one."""

    async def arun(self, task: Any, command: Enqueue) -> None: ...


# The key is the `_task_node` of a cluster object. Each value returns the current mode, because a test may override Django's settings.
MODES: Final[dict[object, Callable[[], EagerMode | None]]] = {}


def mode_of(node: object) -> EagerMode | None:
    """Return the eager mode for a cluster object's `_task_node`, if it is on."""
    current = MODES.get(node) if MODES else None
    return None if current is None else current()

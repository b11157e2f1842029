"""The tables that hold tasks, and the index that finds a task by its id.

Between commands, a task is in memory while it runs or waits for a head start. Otherwise it is in one table of its name, under its `order`.
So rows lie in the order of their arrival, and only the small index has random keys.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any, Final

from msgspec.structs import replace

from coterie.proto.record_batch import MAX_NAME
from coterie.state.table_kinds import DIGEST_BYTES, REBUILT, Kind, Scope
from coterie.state.tables import Table, Tables, number_key, pack, text_key, unpack
from coterie.state.tasks.arguments import HEAD_BYTES, MAX_INLINE, Arguments, Unread
from coterie.state.tasks.commands import MAX_PRIORITY, Progress, TaskRecord, task_row
from coterie.state.tasks.queue import TaskQueue

ORDER_BYTES: Final = len(number_key(0))
_ARGUMENTS: Final = TaskRecord.__struct_fields__.index("arguments")


def _encode(task: TaskRecord) -> bytes:
    if len(task.arguments) > MAX_INLINE:
        task = replace(task, arguments=(task.arguments[:HEAD_BYTES], len(task.arguments)))
    return pack(task_row(task))


def _decode(data: bytes) -> TaskRecord:
    # A typed decoder would refuse values that commands accept, such as True for a number.
    values = unpack(data)
    if isinstance(values[_ARGUMENTS], list):
        values[_ARGUMENTS] = Unread(*values[_ARGUMENTS])
    task = TaskRecord(*values)
    task.decliners = tuple(task.decliners)
    if task.progress is not None:
        task.progress = Progress(*task.progress)
    return task


# {order: task}, for each name and list
TASKS: Final = Kind(b"t", _encode, _decode, scope=Scope.OTHER, salvage=REBUILT, name_bytes=DIGEST_BYTES + 1)
# {id: the task's key in the storage}
PLACES: Final = Kind[bytes](b"i", bytes, bytes, ordered=False, scope=Scope.OTHER, salvage=REBUILT, index_of=(TASKS,))
# {due and order: both}, for each name
DUE: Final = Kind[tuple[int, int]](b"d", scope=Scope.OTHER, salvage=REBUILT, name_bytes=DIGEST_BYTES)
# {order: id}, for each name and trouble
TROUBLED: Final = Kind[str](b"r", scope=Scope.OTHER, salvage=REBUILT, name_bytes=DIGEST_BYTES + 1)
# {`expires` and id: both}
EXPIRING: Final = Kind[tuple[int, str]](b"e", scope=Scope.OTHER, salvage=REBUILT)


@lru_cache(maxsize=4096)
def lane_key(name: str, module: str) -> bytes:
    """Return the digest that names the tables of a module's waiting tasks."""
    return text_key(name, module) if module else text_key(name)


class StoredQueue(TaskQueue):
    """A name with its tables."""

    def __init__(self, name: str, tables: Tables) -> None:
        super().__init__(name)
        self._tables = tables
        key = text_key(name)
        # The waiting tasks that no key holds back, by priority and module. No table is empty.
        # Each module has its own tables, so that tasks without a worker hide no others.
        self.ready: dict[tuple[int, str], Table[TaskRecord]] = {}
        # The current command has added these tasks, and its scheduler may start them before a table has them. They have one priority and
        # module, and stand in for `ready`: at most one of the two has tasks. See `TaskStore.store_fresh`.
        self.fresh: dict[str, TaskRecord] = {}
        # The last byte of these names is above that of every priority.
        self.held = tables.open(TASKS, key + b"\xf0")  # the tasks that wait behind their key
        self.delayed = tables.open(TASKS, key + b"\xf1")
        self.results = tables.open(TASKS, key + b"\xf2")  # succeeded or cancelled
        self.failed = tables.open(TASKS, key + b"\xf3")
        self.due = tables.open(DUE, key)  # of `delayed`
        # These have the ids of open tasks.
        self.interrupted = tables.open(TROUBLED, key + b"i")  # with repeated `deaths`
        self.cut_off = tables.open(TROUBLED, key + b"c")  # with repeated `stops`
        self.declined = tables.open(TROUBLED, key + b"d")

    def open_ready(self, priority: int, module: str = "") -> Table[TaskRecord]:
        if (table := self.ready.get((priority, module))) is None:
            name = lane_key(self.name, module) + bytes([MAX_PRIORITY + priority])
            table = self.ready[priority, module] = self._tables.open(TASKS, name)
        return table

    def lists(self, state: str = "") -> list[Table[TaskRecord]]:
        """Return the tables that may have tasks in this state, or in any."""
        waiting = [*(self.ready[lane] for lane in sorted(self.ready)), self.held]
        by_state = {"waiting": waiting, "delayed": [self.delayed], "failed": [self.failed], "succeeded": [self.results]}
        if not state:
            return [table for tables in by_state.values() for table in tables if table]
        return by_state["succeeded" if state == "cancelled" else state] if self.counts[state] and state != "running" else []


class Records(Mapping[str, TaskRecord]):
    """All tasks by id. Iterating reads all tables, so a running node never does."""

    def __init__(self, tables: Tables, queues: Mapping[str, StoredQueue], *in_memory: Mapping[str, TaskRecord]) -> None:
        self._tables = tables
        self._queues = queues
        self._running, self._spaced, self._fresh = in_memory
        self._places = tables.open(PLACES)
        self.arguments = Arguments(tables)

    def get(self, task_id: str, default: Any = None) -> Any:
        task = self.find(task_id)
        return default if task is None else self.arguments.read(task)

    def stored(self, task_id: str) -> TaskRecord:
        """Like `find`, for a task that exists."""
        if (task := self.find(task_id)) is None:
            raise KeyError(task_id)
        return task

    def find(self, task_id: str) -> TaskRecord | None:
        """Return a task as its table has it, so large arguments are `Unread`."""
        if (task := self._running.get(task_id) or self._spaced.get(task_id) or self._fresh.get(task_id)) is not None:
            return task
        key = str.encode(task_id)
        if len(key) > MAX_NAME or (place := self._places.get(key)) is None:  # a read may ask for any text
            return None
        return self._tables.open(TASKS, place[1:-ORDER_BYTES])[place[-ORDER_BYTES:]]

    def __getitem__(self, task_id: str) -> TaskRecord:
        return self.arguments.read(self.stored(task_id))

    def __len__(self) -> int:
        return len(self._running) + len(self._spaced) + len(self._places)

    def __iter__(self) -> Iterator[str]:
        yield from (*self._running, *self._spaced)
        yield from (task.id for queue in self._queues.values() for table in queue.lists() for task in table)

    def add(self, table: Table[TaskRecord], task: TaskRecord) -> None:
        key = number_key(task.order)
        table.add(key, task)
        self._places.add(task.id.encode(), table.prefix + key)

    def remove(self, table: Table[TaskRecord], task: TaskRecord) -> None:
        table.remove(number_key(task.order))
        self._places.remove(task.id.encode())

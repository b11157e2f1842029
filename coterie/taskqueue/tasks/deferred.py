"""Tasks that are checked and have their id, but are sent later or never.

A batch and a database transaction each put a *hold* on such a task. The task is sent when its last hold is released, and never after
a holder has dropped it. A caller who asks about the task sends it at once, unless its transaction may still roll back.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
import weakref
from collections import deque
from collections.abc import Callable, Generator, Iterable, Sequence
from contextvars import ContextVar
from typing import Final, NamedTuple

from coterie.actors.errors import IdConflict, Indeterminate, InvalidRequest, Overloaded, UnknownTask, batch_failure, describe
from coterie.actors.host_process import forks
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.orm.databases import in_atomic_block, loop_is_in_atomic_block, queries_are_in_transaction
from coterie.actors.orm.thread_connections import outside_loop
from coterie.actors.orm.transactions import TRANSACTIONS
from coterie.actors.runtime import LightFuture, gather
from coterie.sdk.calls.run import CURRENT
from coterie.sdk.link import Link, batching
from coterie.state import checks, codec, commands
from coterie.state.messages import MAX_BATCH
from coterie.state.tasks.commands import Enqueue, id_conflict, is_celery
from coterie.state.work_origin import is_of_record
from coterie.taskqueue.tasks import duplicates
from coterie.transport.interruptions import is_interruption

WINDOW: Final = 16  # Up to this many requests of one sender wait for their answers. Together they fill the node's window.
CANCEL_DELAY: Final = 60_000  # A task that is sent only to be cancelled is delayed by this many milliseconds.


# `Steps` yield each future for which they must wait, so that threads and coroutines can share the same code.
Steps = Generator[LightFuture]


class Deferred:
    """A task that may not have been sent yet.

    Args:
        node: Returns the reference of the node.
        stamp: Sets the times of the command, at the moment of sending.
        own_id: The application has chosen the id, so other requests may know it too.
    """

    def __init__(self, command: Enqueue, node: Callable[[], Link], stamp: Callable[[Enqueue], Enqueue], own_id: bool) -> None:
        if own_id or command.order_key or command.headers or command.label:  # `Task` has already checked all other fields.
            checks.check(command)
        self.id, self.name = command.id, command.label or command.task
        self.queue = command.task if is_celery(command.task) else ""  # Only a Celery task has a queue here, which is passed to `refusal`.
        # A holder that is not notified of rollbacks sets this callback. If it returns False, the task counts as dropped.
        self.wanted: Callable[[], bool] = lambda: True
        # A transaction sets this callback. While it returns True, no question about the task may send it.
        self.awaits_commit: Callable[[], bool] = lambda: False
        # This says why the task was not stored, or may not be. It is None while the task is held, and once the task is stored.
        self.error: BaseException | None = None
        self.when_stored: list[Callable[[], object]] = []  # These callbacks run in the thread that has sent the task. They must not raise.
        self._node, self._stamp, self._key = node, stamp, command.order_key
        self._run = _running()
        self._of_record = is_of_record()
        self._sender, self._own_id = _sender(), own_id
        self._is_caller = own_id and duplicates.is_caller(command.id)
        self._is_duplicate = False
        # `pop` is atomic, so only one thread takes the command. No lock is needed, so a signal handler can't deadlock.
        self._unsent = [command]
        self._holds: list[None] = []
        self._settled = LightFuture()
        self._dropped = self._cancelling = False
        self._number = next(_numbers)
        _pending[self._number] = self

    @property
    def held(self) -> bool:
        """Whether the task is neither sent nor dropped."""
        return bool(self._unsent)

    @property
    def stored(self) -> bool:
        """Whether the cluster has confirmed the task."""
        return self._settled.done and self.error is None

    def uncommitted(self) -> Enqueue | None:
        """Return the command while the task waits for a commit, and otherwise None."""
        unsent = self._unsent[:]
        return self._stamp(unsent[0]) if unsent and self.awaits_commit() else None

    def hold(self) -> None:
        """Keep the task back until one more `release`."""
        self._holds.append(None)

    def drop(self, why: str) -> None:
        """Never send the task, unless that has happened."""
        if self._take() is not None:
            self._dropped = True
            self._settle(UnknownTask(f"task {self.name} ({self.id}) was never sent, because {why}"))

    def sending(self, to_cancel: bool = False) -> Steps:
        """Send the task now, after the held tasks that precede it in its key.

        Raises the errors of `Task.enqueue`, and UnknownTask if it was dropped.
        If an earlier attempt had an open outcome, the cluster can tell, so this raises nothing.
        """
        self._cancelling, held = to_cancel, self.held
        ahead = [each for each in self._ahead() if not each.awaits_commit()] if self._key and held else []
        yield from _sending([*ahead, self])
        if self.error is not None and (held or not isinstance(self.error, Indeterminate)):
            raise self.error

    def _ahead(self) -> list[Deferred]:
        return [each for each in _all_pending() if each._key == self._key and each._number < self._number and each._shares(self._sender)]

    def _shares(self, sender: _Sender) -> bool:
        """Return whether this task belongs to the batch or thread of a caller."""
        own = self._sender
        return own.batch is sender.batch if own.batch is not None and own.batch._open else own.thread == sender.thread

    def _take(self) -> Enqueue | None:
        try:
            command = self._unsent.pop()
        except IndexError:
            return None
        _pending.pop(self._number, None)
        return command

    def _settle(self, error: BaseException | None) -> None:
        self.error = error
        self._settled.set()


def _running() -> object:
    """Return the attempt or the run of a job that the caller belongs to, or None."""
    run = CURRENT.get(None)
    return None if run is None else run._call


class _Sender(NamedTuple):
    """A caller of `enqueue`: its thread, and its outermost batch."""

    thread: int
    batch: Batch | None


def _sender() -> _Sender:
    batch = _open_batch()
    while batch is not None and (outer := _open_among(batch._outer)) is not None:
        batch = outer
    return _Sender(threading.get_ident(), batch)


_numbers: Final = itertools.count()
_pending: Final[weakref.WeakValueDictionary[int, Deferred]] = weakref.WeakValueDictionary()  # The oldest task comes first.
forks.reset_after_fork(_pending.clear)  # The parent sends the pending tasks.


def _all_pending() -> list[Deferred]:
    forks.notice()
    return [task for reference in _pending.valuerefs() if (task := reference()) is not None]


def find(task_id: str) -> Deferred | None:
    """Return the held task with this id.

    Another caller's counts only if its id is random.
    """
    if not _pending:
        return None
    found = (each for each in _all_pending() if each.id == task_id and each.wanted())
    return next((each for each in found if not each._own_id or each._shares(_sender())), None)


# -- holders ----------------------------------------------------------------------------------------------------------------------


class Batch:
    """Holds back each `enqueue` of a block. See `Cluster.batch`."""

    def __init__(self) -> None:
        self._tasks: list[Deferred] = []
        # Threads may inherit a batch, and enqueue while it ends. The lock is reentrant, because a signal handler may do the same.
        self._lock = threading.RLock()
        self._outer: Batch | None = None
        self._open, self._forks = False, -1

    def __enter__(self) -> None:
        if self._forks != -1:
            raise RuntimeError("this batch has been used; call cluster.batch() for each block")
        forks.notice()
        self._outer, self._forks = _open_batch(), forks.count
        _BATCH.set(self)
        self._open = True  # This line comes last, because no `__exit__` follows if a signal handler raises earlier.

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            run(self._ending(kind))
        finally:  # The batch must close even if a signal handler raises, or it would hold back all later tasks of the thread.
            self._open = False

    async def __aenter__(self) -> None:
        self.__enter__()

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await arun(self._ending(kind))

    def _ending(self, raised: type[BaseException] | None) -> Steps:
        # `_BATCH` is not reset, because the garbage collector may run this in an unrelated context. Its readers skip a closed batch.
        forks.notice()
        if self._forks != forks.count:  # After a fork, the parent sends the tasks.
            return
        with self._lock:
            self._open = False
            tasks, self._tasks = self._tasks, []
        if raised is not None:
            for task in tasks:
                task.drop(f"its batch raised {raised.__name__}")
        elif not _join_batch(tasks):
            yield from _releasing(tasks)


_BATCH: Final[ContextVar[Batch | None]] = ContextVar("coterie_batch", default=None)


def _open_batch() -> Batch | None:
    """Return the caller's batch.

    An asyncio task or a forked child may outlive the one that it inherits.
    """
    return _open_among(_BATCH.get())


def _open_among(batch: Batch | None) -> Batch | None:
    if batch is not None:
        forks.notice()
    while batch is not None and not (batch._open and batch._forks == forks.count):
        batch = batch._outer
    return batch


def _join_batch(tasks: list[Deferred]) -> bool:
    """Give tasks to the caller's batch. Returns False if none is open by now."""
    while (batch := _open_batch()) is not None:
        with batch._lock:
            if batch._open:
                batch._tasks += tasks
                return True
    return False


def defer(create: Callable[[], Deferred], on_commit: bool | None) -> Deferred | None:
    """Give a task to the caller's batch and transaction. Returns None without either."""
    if TRANSACTIONS.begin is None and on_commit is not False and in_atomic_block():
        TRANSACTIONS.connect()
    if on_commit and TRANSACTIONS.begin is None:
        raise InvalidRequest('on_commit=True needs the transactions of Django; add "coterie.django" to INSTALLED_APPS')
    transaction = TRANSACTIONS.begin(on_commit) if TRANSACTIONS.begin is not None and on_commit is not False else None
    batch = _open_batch()
    if batch is None and transaction is None:
        return None
    task = create()
    if transaction is not None:
        task.hold()
        transaction(task)
    if batch is not None:
        task.hold()
        if not _join_batch([task]):  # Another thread has ended the batch.
            task._holds.pop()
            if transaction is None:
                task._take()
                return None
    return task


def joins_transaction(on_commit: bool | None) -> bool:
    """Return whether a transaction of the caller's own thread would hold a task."""
    return in_atomic_block() and (TRANSACTIONS.by_default() if on_commit is None else on_commit)


async def adefer[T](call: Callable[[], T], on_commit: bool | None) -> T:
    """Run a call that uses `defer`, for a coroutine."""
    if on_commit is not False and loop_is_in_atomic_block():
        with outside_loop():
            return call()
    if on_commit is None and TRANSACTIONS.by_default():
        if not await queries_are_in_transaction(asks_request=True):  # Most coroutines need no other thread.
            return call()
        if TRANSACTIONS.begin is None:
            TRANSACTIONS.connect()
    deferred: T = call() if TRANSACTIONS.in_thread is None else await TRANSACTIONS.in_thread(on_commit, call)
    return deferred


def drop_all(node: Callable[[], Link], why: str) -> None:
    """Drop the held tasks of one cluster object."""
    for task in _all_pending():
        if task._node == node:
            task.drop(why)


def release(tasks: Sequence[Deferred]) -> None:
    """Release one hold of each task, and send those that have no other.

    Raises:
        BatchFailed: Some were not stored. Each of these has its `error`.
    """
    run(_releasing(tasks, passes_refusals=True))


def send_all(uncommitted: bool = True) -> None:
    """Send the held tasks of this process now. Raises BatchFailed.

    Those of another attempt or run stay held, since that one ends its own transaction.

    Args:
        uncommitted: Whether to send those too that wait for a commit, as the helpers for tests do.
    """
    tasks = [task for task in _all_pending() if task._run is None or task._run is _running()]
    tasks = [task for task in tasks if uncommitted or not task.awaits_commit()]
    run(_sending(tasks))
    _check_stored(tasks)


def _releasing(tasks: Sequence[Deferred], passes_refusals: bool = False) -> Steps:
    for task in tasks:
        del task._holds[-1:]
    free = [task for task in tasks if not task._holds]
    yield from _sending(free, passes_refusals)
    _check_stored(free)


def _check_stored(tasks: Iterable[Deferred]) -> None:
    tasks = [task for task in tasks if not task._dropped]
    first = next((task for task in tasks if task.error is not None), None)
    if first is None or first.error is None:
        return
    stored = [task.id for task in tasks if task.error is None]
    uncertain = [task.id for task in tasks if isinstance(task.error, Indeterminate)]
    lost = [task.id for task in tasks if task.error is not None and not isinstance(task.error, Indeterminate)]
    raise batch_failure(task.error for task in tasks if task.error is not None)(
        f"{len(stored)} of {len(tasks)} tasks are stored, {len(uncertain)} may be, and {len(lost)} are not. "
        f"The first to fail was number {tasks.index(first) + 1}, {first.name} ({first.id}): {describe(first.error)}. "
        "This error has the ids in `stored`, `uncertain` and `not_stored`",
        stored,
        uncertain,
        lost,
    ) from first.error


# -- sending ----------------------------------------------------------------------------------------------------------------------


def run(steps: Steps) -> None:
    """Carry out steps in this thread."""
    with contextlib.closing(steps):
        for future in steps:
            future.get()


async def arun(steps: Steps) -> None:
    """Carry out steps without blocking the event loop."""
    with IMPORTING:  # The import is local, so that a service without coroutines never loads asyncio.
        from coterie.sdk.futures import resolved
    with contextlib.closing(steps):
        for future in steps:
            await resolved(future)


class _Request(NamedTuple):
    tasks: list[Deferred]
    keys: set[str]
    settled: LightFuture


def _sending(tasks: Sequence[Deferred], passes_refusals: bool = False) -> Steps:
    """Send tasks in order, and wait until each is stored or has its error.

    Several requests are under way at once, so that they share entries of the log. After a change of the leader, one may overtake
    another. So a request waits for the earlier ones that have one of its keys.

    Args:
        passes_refusals: Whether the later tasks are sent although the cluster has no room for one, which may concern only its function.
    """
    left, under_way = deque(tasks), deque[_Request]()
    error: BaseException | None = None  # This is the first error that the remaining tasks would get too.
    sent: list[Deferred] = []
    try:
        while left:
            keys = {task._key for task in itertools.islice(left, MAX_BATCH) if task._key}
            while under_way and (
                len(under_way) >= WINDOW or under_way[0].settled.done or any(not keys.isdisjoint(each.keys) for each in under_way)
            ):
                yield under_way[0].settled
                errors = (task.error for task in under_way.popleft().tasks)
                error = error or next((each for each in errors if _stops_others(each, passes_refusals)), None)
            if error is not None:
                break
            if (request := _send_next(left)) is not None:
                under_way.append(request)
                sent += request.tasks
    finally:  # The remaining tasks must be settled even if the caller is interrupted or cancelled.
        why = f"an earlier task failed with {describe(error)}" if error is not None else "the caller was interrupted"
        for task in left:
            if task._take() is not None:
                task._settle(UnknownTask(f"task {task.name} ({task.id}) was never sent, because {why}"))
    for request in under_way:
        yield request.settled
    if others := [task._settled for task in tasks if not task._settled.done]:  # Another thread is sending these tasks.
        yield gather(others)
    for task in tasks:
        while task.error is None and task.when_stored:
            with contextlib.suppress(IndexError):  # Another thread may take the last callback first.
                task.when_stored.pop()()
    yield from duplicates.reporting(
        [duplicates.Duplicate(task.name, task.id, task._node, task._is_caller) for task in sent if task._is_duplicate]
    )


def _stops_others(error: BaseException | None, passes_refusals: bool) -> bool:
    is_refusal = isinstance(error, Overloaded) and error.reason == "tasks_full"
    return not (error is None or isinstance(error, (InvalidRequest, IdConflict)) or (passes_refusals and is_refusal))


def _send_next(left: deque[Deferred]) -> _Request | None:
    """Send as many of the first tasks as fit into one request."""
    node, batch, request = left[0]._node, batching.Batch[Deferred](), _Request([], set(), LightFuture())
    try:
        while left and not batch.full and left[0]._node == node:
            task = left.popleft()
            if task.held and not task.wanted():
                task.drop("its transaction was rolled back")
            if (command := task._take()) is None:
                continue
            request.tasks.append(task)
            request.keys.add(task._key)
            command = task._stamp(command)
            command = command._replace(due=command.due + CANCEL_DELAY) if task._cancelling else command
            batch.add(codec.encode(command), task)
    except BaseException as error:  # The tasks that were taken must not wait forever.
        for task in request.tasks:
            task._settle(batching.interrupted() if is_interruption(error) else error)
        request.settled.set()
        if is_interruption(error):
            raise
        return request
    if not batch.commands:
        return None

    def answered(answer: LightFuture) -> None:
        for task, outcome in batch.outcomes(answer):
            task._is_duplicate = outcome == duplicates.UNCHANGED and not task.queue
            task._settle(refusal(task.name, task.id, outcome, task.queue))
        request.settled.set()

    batch.of_record = all(task._of_record for task in request.tasks)
    batch.send(node, answered)
    return request


def refusal(name: str, task_id: str, outcome: bytes | BaseException, queue: str = "") -> BaseException | None:
    """Return the error in the outcome of an `Enqueue`, or None if it is stored.

    Args:
        queue: For a message, the name of its queue.
    """
    if isinstance(outcome, BaseException):
        return outcome
    result = codec.decode_result(outcome)
    if isinstance(result, commands.Refused):
        return Overloaded(f"{_subject(name, queue)} was not enqueued: {result.text}", reason="tasks_full")
    if isinstance(result, commands.Taken):
        kind = InvalidRequest if is_celery(queue) else IdConflict
        return kind(f"{_subject(name, queue)}: {id_conflict(task_id, queue or name, result.node)}")
    return None


def _subject(name: str, queue: str) -> str:
    if not queue:
        return f"task {name!r}"
    return f"a message for the queue {queue!r}" if name == queue else f"the message {name!r} for the queue {queue!r}"

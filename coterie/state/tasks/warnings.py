"""Finds what is wrong with the tasks of the shared state, and words the warnings.

The role `read` sees warnings, so they contain no arguments, results or error texts. Times are milliseconds since the epoch.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import combinations, islice
from operator import attrgetter
from typing import Any, Final, NamedTuple

from coterie.actors.messages import TaskQueueStatus
from coterie.actors.runtime.durations import brief_duration
from coterie.proto import warning_kinds
from coterie.proto.status_warnings import Kind, StatusWarning
from coterie.state.earlier.store import EarlierQueue
from coterie.state.tables import Table
from coterie.state.tasks import failures
from coterie.state.tasks.arguments import HEAD_BYTES
from coterie.state.tasks.base import TaskBase
from coterie.state.tasks.commands import CELERY, DJANGO, TaskRecord, is_celery, modules_match
from coterie.state.tasks.queue import Worker
from coterie.state.tasks.records import StoredQueue

# Reports serve all formats.
AnyTasks = TaskBase[Any]
AnyQueue = StoredQueue | EarlierQueue

# The alerts in deploy/prometheus have the same three values.
LONG_WAIT: Final = 300.0  # seconds
NEARLY_FULL: Final = 0.8  # of `backlog_size`
RECENT_DROP: Final = 900.0  # seconds for which the status warns of dropped tasks and results

MANY_FAILED: Final = 0.5  # The status warns when failed tasks have this share of their budget.
DEFAULT_QUEUE: Final = "default"
UNNAMED: Final = frozenset({"", "?"})  # as `Worker.function`: from version 0.2.0, or the process can't tell
MOST_NAMES: Final = 3  # functions with the same trouble that each get a warning. More share one
MOST_WARNINGS: Final = 20
RECENT_FAILURES: Final = 20  # failed tasks in which the warning looks for the functions of Django

options_of: Final = attrgetter("limit", "interval", "retries", "keep", "timeout")  # on which the workers of a name should agree
_DJANGO_CALL: Final = re.compile(rb'(?:^.{1,16}|"call":)\{"function":"([^"\\]{1,255})"', re.DOTALL)


class Finding(NamedTuple):
    """One kind of trouble of one name. The warning has `number`, and then `text`."""

    kind: str
    name: str
    number: int
    text: str
    declared: Kind


class Overdue(NamedTuple):
    """A call that runs past its timeout."""

    since: int
    id: str
    node: str
    process: str
    frozen: bool  # its process doesn't answer


def label_of(task: TaskRecord) -> str:
    """Return the function of a task whose name doesn't tell it, or ""."""
    if task.label or not task.name.startswith(DJANGO):
        return task.label
    found = _DJANGO_CALL.search(task.arguments[:HEAD_BYTES] or task.result)  # format 5 has no labels
    return found[1].decode(errors="replace") if found else ""


def pid_of(process: str) -> int | None:
    number = process.partition("-")[0]
    return int(number) if number.isascii() and number.isdigit() else None


def _written(worker: Worker) -> dict[str, object]:
    """Return the options of a worker, as users write them."""
    timeout = f"{worker.timeout:g}s" if worker.timeout else None
    rate = f"{1e6 / worker.interval:.4g}/s" if worker.interval else None
    return {
        "limit": worker.limit or None,
        "rate": rate,
        "retries": worker.retries,
        "keep": f"{worker.keep / 1000:.12g}s",
        "timeout": timeout,
    }


def findings(table: AnyTasks, status: TaskQueueStatus, overdue: Sequence[Overdue], served: Collection[str], now: int) -> Iterator[Finding]:
    """Yield the troubles of one name. `served` are the queues that have a worker."""
    queue = table.queues[status.name]
    for declared, troubles in (
        (warning_kinds.TASKS_WAITING, _stuck(table, status, served)),
        (warning_kinds.TASKS_OVERDUE, _calls(table, overdue, now)),
        (warning_kinds.TASKS_REPEATED, _repeated(table, queue)),
        (warning_kinds.TASK_WORKERS_DIFFER, _workers(queue, status)),
        (warning_kinds.TASKS_DROPPED, _dropped(table, queue, now)),
        (warning_kinds.TASKS_FAILED, _failed(table, queue)),
    ):
        for kind, number, text in troubles:
            yield Finding(kind, status.name, number, text, declared)


def _stuck(table: AnyTasks, queue: TaskQueueStatus, served: Collection[str]) -> Iterator[tuple[str, int, str]]:
    """Yield why the tasks of a name don't start."""
    if queue.workers and (modules := _modules_without_worker(table.queues[queue.name])):
        names = _some([repr(each) for each in sorted(modules)[:MOST_NAMES]], len(modules))
        remedy = f"start a worker that has it, give a moved function name={queue.name!r}, or cancel the tasks"
        yield "module", modules.total(), f"waiting for the function in {names}, while all workers have that of another module; {remedy}"
    elif queue.oldest is not None and (queue.oldest >= LONG_WAIT or not (queue.workers or queue.paused)):
        kind, why = _other_url(table, queue) or _obstacle(queue, served, table.queues[queue.name].rate is not None)
        yield kind, queue.waiting, f"waiting, the oldest for {brief_duration(queue.oldest)}, {why}"


def _modules_without_worker(queue: AnyQueue) -> Counter[str]:
    """Count the waiting tasks that no worker of their name may run, by module."""
    counts = Counter[str]()
    if isinstance(queue, StoredQueue):
        served = {worker.module for worker in queue.living}
        for (_, module), tasks in queue.ready.items():
            if not any(modules_match(module, each) for each in served):
                counts[module] += len(tasks)
    return counts


def _other_url(table: AnyTasks, queue: TaskQueueStatus) -> tuple[str, str] | None:
    """Find who would get these messages on Redis, where /0 is the default."""
    if not is_celery(queue.name) or queue.workers or queue.paused:
        return None
    name = queue.name.removeprefix(CELERY)
    has_zero = name.startswith("0/")
    other = CELERY + (name.removeprefix("0/") if has_zero else f"0/{name}")
    if other not in table.queues or not any(table.queues[other].living):
        return None
    sent, used = ("coterie:///0", "coterie://") if has_zero else ("coterie://", "coterie:///0")
    remedy = f"give all processes one URL, and run celery coterie move {sent} {used}"
    return f"sent to {sent}", f"because they were sent to {sent} while the workers use {used}, which has its own queues; {remedy}"


def _obstacle(queue: TaskQueueStatus, served: Collection[str], has_rate: bool) -> tuple[str, str]:
    if queue.paused:
        return "paused", "because it is paused; see coterie tasks resume"
    if is_celery(queue.name) and not queue.workers:
        return "unserved", "and no worker consumes from there; start a Celery worker with -Q, or check task_routes"
    if is_celery(queue.name):
        return "busy", "and all its workers are busy; add workers, raise their --concurrency, or look for tasks that hang"
    if not queue.workers and queue.queue not in served and queue.queue != DEFAULT_QUEUE:
        return f"unserved {queue.queue}", f"and no process serves the queue {queue.queue!r}; start a worker for it, or cancel the tasks"
    if not queue.workers:
        return "unknown", "and no process knows this task and serves its queue; finish the deploy or start a worker, or cancel the tasks"
    if not queue.slots:
        return "no slot", "and its workers have no slot: threads past their timeout hold them, or no child process starts; see their logs"
    if queue.running < queue.slots and queue.held:
        return "key", "behind earlier tasks with the same key; look for one that hangs or is retried, with coterie tasks list"
    if queue.running < queue.slots and has_rate:
        return "rate", "because of its rate; raise that, or enqueue fewer tasks"
    return "busy", "and all slots are busy; add workers, raise concurrency, task_threads or limit, or look for tasks that hang"


def _calls(table: AnyTasks, overdue: Sequence[Overdue], now: int) -> Iterator[tuple[str, int, str]]:
    for frozen, kind, what, remedy in (
        (True, "frozen", "in a process that doesn't answer", "no retry starts for up to 5 min; end that process"),
        (False, "overdue", "and still running in a thread that keeps its slot", "wait for it or restart that process"),
    ):
        if calls := sorted(call for call in overdue if call.frozen is frozen):
            each = [f"{_task(table, call.id)} in {_process(call.node, call.process)}" for call in calls[:MOST_NAMES]]
            since = brief_duration(max(0, now - calls[0].since) / 1000)
            text = f"past the timeout {what}, for up to {since}: {_some(each, len(calls))}"
            yield kind, len(calls), f"{text}; {remedy}, and give the function process=True so that a timeout can end it"


def _repeated(table: AnyTasks, queue: AnyQueue) -> Iterator[tuple[str, int, str]]:
    def found(kind: str, ids: Collection[str] | Table[str], what: str, remedy: str) -> tuple[str, int, str]:
        return kind, len(ids), f"{what}: {_some([_task(table, each) for each in islice(ids, MOST_NAMES)], len(ids))}; {remedy}"

    if queue.interrupted:
        isolate = "run the cause in the prefork pool" if is_celery(queue.name) else "give the cause process=True"
        remedy = f"look for a crash or a lack of memory in the logs, and {isolate}"
        yield found("suspect", queue.interrupted, "interrupted again and again by the death of their processes", remedy)
    if queue.cut_off:
        wait = "allow more time for a warm shutdown" if is_celery(queue.name) else "raise grace"
        remedy = f"{wait}, or use a worker that restarts less"
        yield found("cut_off", queue.cut_off, "cut off again and again by stops, and may never finish", remedy)
    if queue.declined:
        remedy = "finish the deploy, or they fail after 10 min"
        yield found("undecodable", queue.declined, "handed back, because a worker can't decode them", remedy)


def _workers(queue: AnyQueue, status: TaskQueueStatus) -> Iterator[tuple[str, int, str]]:
    workers = sorted(queue.living, key=lambda worker: -worker.since) if status.functions > 1 or status.options > 1 else []
    if status.functions > 1:
        places = {worker.function: worker for worker in workers if worker.function not in UNNAMED}
        each = [f"{function} in {_process(worker.node, worker.process)}" for function, worker in islice(places.items(), MOST_NAMES)]
        may_mix = any(modules_match(first.module, second.module) for first, second in combinations(places.values(), 2))
        harm = "each may get the other's tasks" if may_mix else "they share its options and its limit"
        text = f"different functions have this name, and {harm}: {_some(each, len(places))}"
        yield "functions", len(places), f"{text}; give each its own name, or finish the deploy"
    if status.options > 1:
        other = next(worker for worker in workers if options_of(worker) != options_of(workers[0]))
        differing = [name for name, value in _written(other).items() if value != _written(workers[0])[name]]
        each = [
            f"{', '.join(f'{name}={_written(worker)[name]}' for name in differing)} in {_process(worker.node, worker.process)}"
            for worker in (workers[0], other)
        ]
        text = f"workers disagree about its options: {each[0]}, but {each[1]}"
        yield (
            "options",
            len(workers),
            f"{text}; the first one's limit, rate, retries and keep apply to all, so run the same version everywhere",
        )


def _dropped(table: AnyTasks, queue: AnyQueue, now: int) -> Iterator[tuple[str, int, str]]:
    totals, room = queue.totals, f"together may have {table.limits.ended_bytes >> 20} MiB"
    if totals["dropped"] and now - totals["dropped_at"] < 1000 * RECENT_DROP:
        whose = "all failed messages of Celery" if is_celery(queue.name) else "all failed tasks"
        text = f"failed and dropped for lack of space, since {whose} {room}"
        yield "dropped", totals["dropped"], f"{text}; retry or delete the others"
    # Celery's results are elsewhere. Its ids only cover a retried publish, which takes seconds.
    if totals["evicted"] and not is_celery(queue.name) and now - totals["evicted_at"] < 1000 * RECENT_DROP:
        text = f"results were dropped early, since all results {room}"
        yield "evicted", totals["evicted"], f"{text}; lower keep, or return less"


def _failed(table: AnyTasks, queue: AnyQueue) -> Iterator[tuple[str, int, str]]:
    if queue.failed:
        labels = sorted({label_of(task) for task in islice(table.in_order([queue], "failed", reverse=True), RECENT_FAILURES)} - {""})
        of = f", lately of {_some(labels[:MOST_NAMES], len(labels))}" if labels else ""
        yield "failed", len(queue.failed), f"failed for good{of}; see coterie tasks list --state failed, then retry or delete"


def warnings(found: Iterable[Finding], open_bytes: int, limit: int) -> tuple[StatusWarning, ...]:
    """Return the warnings. Many names with one kind of trouble share one."""
    kinds: dict[tuple[str, bool], list[Finding]] = {}
    for finding in found:
        kinds.setdefault((finding.kind, is_celery(finding.name)), []).append(finding)
    texts: list[StatusWarning] = []
    for (_, of_celery), group in kinds.items():
        if len(group) <= MOST_NAMES:
            texts += map(warning, group)
        else:
            names = _some([repr(each.name) for each in group[:MOST_NAMES]], len(group))
            total = group[0]._replace(number=sum(each.number for each in group))
            texts.append(total.declared(f"tasks of {len(group):,} {'queues' if of_celery else 'functions'} ({names}): {_counted(total)}"))
    if len(texts) > MOST_WARNINGS:
        more = len(texts) - MOST_WARNINGS + 1
        texts[MOST_WARNINGS - 1 :] = [warning_kinds.MORE_OF_WORK(f"tasks: {more:,} more warnings; see coterie tasks", stands_for=more)]
    if open_bytes >= NEARLY_FULL * limit:
        texts.append(
            warning_kinds.BACKLOG_NEARLY_FULL(
                f"the task queue is {100 * open_bytes // limit} % full: its tasks have {open_bytes:,} of "
                f"{limit:,} bytes, and enqueue is refused beyond that; add workers, cancel tasks, or raise backlog_size"
            )
        )
    return tuple(texts)


def many_failed(table: AnyTasks) -> Iterator[StatusWarning]:
    """Warn long before the budget of failed tasks refuses new work."""
    used, limit = table.budgeted_bytes, table.limits.backlog_bytes
    if used and used >= MANY_FAILED * limit:
        share = failures.largest_share(table.queues.values())
        when = "is refused" if used >= limit else "will be refused at 100 %"
        yield warning_kinds.TASK_FAILURES_NEARLY_FULL(
            f"failed tasks have {used:,} of {limit:,} bytes ({100 * used // limit} %), and {share.describe()} has most of them "
            f"({share.size:,}), so its new work {when}; retry or delete them, or raise backlog_size"
        )


def warning(finding: Finding) -> StatusWarning:
    return finding.declared(f"{'the task queue' if is_celery(finding.name) else 'task'} {finding.name!r}: {_counted(finding)}")


def _counted(finding: Finding) -> str:
    if is_celery(finding.name) and finding.kind not in ("functions", "options"):  # those two count workers
        return f"{finding.number:,} {'message' if finding.number == 1 else 'messages'} {finding.text}"
    return f"{finding.number:,} {finding.text}"


def _task(table: AnyTasks, task_id: str) -> str:
    label = label_of(table.records[task_id]) if task_id in table.records else ""
    return f"{task_id!r} of {label}" if label else repr(task_id)


def _process(node: str, process: str) -> str:
    return f"process {pid_of(process) or process} on {node}"


def _some(shown: Sequence[str], total: int) -> str:
    return ", ".join(shown) + (f" and {total - len(shown):,} more" if total > len(shown) else "")

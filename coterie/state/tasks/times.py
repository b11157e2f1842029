"""Follows the leader's time: delays, expiry, head starts, rates, `keep` and ids.

Other commands carry the time of their sender, whose clock may be wrong. So a period that such a command begins counts from the
leader's next `AdvanceTasks`.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from coterie.state.ownership import Lost, Owned
from coterie.state.tables import number_key
from coterie.state.tasks.base import UNTIMED
from coterie.state.tasks.commands import MAX_STEP, TaskRecord
from coterie.state.tasks.endings import end
from coterie.state.tasks.records import StoredQueue
from coterie.state.tasks.store import TaskStore

CHECK_WITHIN: Final = 1000  # milliseconds after which the leader checks the time of a retry or of a head start
SKEW: Final = 5000  # milliseconds by which another clock may differ from the leader's before the leader corrects its times
EXPIRED: Final = "it expired before it could start"


def advance_at(store: TaskStore) -> float:
    """Return when the leader must propose `AdvanceTasks`, in milliseconds since 1970."""
    times = [store.settles_at if store.settles_at > 0 else math.inf, store.ids.trim_at(store.clock)]
    for queue in store.queues.values():
        if queue.counts["delayed"] and (due := queue.due.first()) is not None:
            times.append(due[0])
        if queue.rate is not None:
            times.append(queue.rate.advance_at(queue.counts["waiting"]))
        if queue.stamps:
            times.append(queue.stamps[0].time + queue.keep)
    if (expiry := store.expiring.first()) is not None:
        times.append(expiry[0])
    runs = (store.running[each].run for each in store.head_starts)
    times += (run.head_start_until for run in runs if run is not None and run.head_start_until)
    return min(times)


def advance_within(store: TaskStore) -> float:
    """Return the milliseconds for which new periods may wait for the leader's time."""
    waits = [queue.slack / 2 for queue in store.queues.values() if _unstamped(queue)]
    return min([*waits, CHECK_WITHIN if store.unchecked or store.settles_at == UNTIMED else math.inf])


def advance(store: TaskStore, time: int, leads_since: int, index: int) -> bool:
    """Do up to `MAX_STEP` things that are due. Returns whether there were any."""
    left = _expire(store, time, MAX_STEP)
    if store.keeps_failed:  # Earlier formats have no running time.
        store.ids.running += max(0, time - max(store.clock, leads_since))
    _set_clock(store, time)
    _time_head_starts(store, time)
    left = _release_delayed(store, time, left)
    left = _forget_results(store, time, left)
    left -= store.ids.trim(time, left)
    return _give_permits(store, time, index) or left < MAX_STEP


def _give_permits(store: TaskStore, time: int, index: int) -> bool:
    """Let the names with a rate start their next tasks. Returns whether any may."""
    queues = [each for each in store.queues.values() if each.rate is not None and each.rate.advance(time, index, each.counts["waiting"])]
    store.stirred.update({queue.name: queue for queue in queues})
    return bool(queues)


def _expire(store: TaskStore, time: int, left: int) -> int:
    """Cancel up to `left` tasks that have expired. Returns the rest of `left`."""
    while left and (expiry := store.expiring.first()) is not None and expiry[0] <= time:
        task = store.records.stored(expiry[1])
        store.queues[task.name].totals["expired"] += 1
        end(store, replace(task, attempt=0), "cancelled", EXPIRED, time)
        if task.run is not None:  # its process must record the start first, which now fails
            store.changed(Lost(task.run.node, Owned("task", task.id, task.run.process)))
        left -= 1
    return left


def _unstamped(queue: StoredQueue) -> int:
    """Return the order of the latest result if no stamp covers it, or else 0."""
    last = int.from_bytes(queue.results.last_key()) if queue.result_bytes else 0
    return last if not queue.stamps or queue.stamps[-1].order < last else 0


def _set_clock(store: TaskStore, time: int) -> None:
    """Let the new periods count from the leader's time."""
    for queue in store.queues.values():
        if time < store.clock:  # the periods that a wrong clock has begun would last too long
            queue.stamps = deque(each._replace(time=min(each.time, time), opened=min(each.opened, time)) for each in queue.stamps)
        if order := _unstamped(queue):
            queue.stamp(order, time, store.ids.running)
    store.clock = time
    for task in (store.records.stored(each) for each in tuple(store.unchecked)):
        if task.run is None:
            wrong = abs(task.due - task.pause - time) > SKEW
            store.put(replace(task, due=time + task.pause if wrong else task.due, pause=0))
    store.unchecked.clear()


def _time_head_starts(store: TaskStore, time: int) -> None:
    if store.settles_at == UNTIMED or store.settles_at > time + store.policy.head_start:
        store.settles_at = time + store.policy.head_start
    elif 0 < store.settles_at <= time:
        store.settles_at = 0
        store.stir_spaced()
    for task in [store.running[each] for each in store.head_starts]:
        assert task.run is not None
        until = min(task.run.head_start_until or math.inf, time + task.run.head_start)
        if time < until:
            store.amend(task, head_start_until=until)
        else:
            store.amend(task, head_start=0, head_start_until=0)
            store.end_head_start(task.id)


def delayed_in_order(queues: Iterable[StoredQueue], until: float = math.inf) -> Iterator[TaskRecord]:
    """Yield the tasks that are due by `until`, in order. The caller must change each."""
    heads = [(first, queue) for queue in queues if (first := queue.due.first()) is not None]
    heapq.heapify(heads)
    while heads:
        (due, order), queue = heapq.heappop(heads)
        if due > until:
            return
        yield queue.delayed[number_key(order)]
        if (first := queue.due.first()) is not None:
            heapq.heappush(heads, (first, queue))


def _release_delayed(store: TaskStore, time: int, left: int) -> int:
    """Let up to `left` due tasks wait for a slot. Returns the rest of `left`."""
    for task in delayed_in_order(store.queues.values(), time):
        if not left:
            break
        store.become_due(task)
        left -= 1
    return left


def _forget_results(store: TaskStore, time: int, left: int) -> int:
    """Remove up to `left` results whose `keep` is over. Returns the rest of `left`."""
    for queue in store.queues.values():
        while left and queue.stamps and queue.stamps[0].time + queue.keep <= time:
            oldest = queue.results.first()
            if oldest is not None and oldest.order <= queue.stamps[0].order:
                store.delete(oldest)
                store.ids.keep(oldest, time, ended=queue.stamps[0].running)
                left -= 1
            else:
                queue.stamps.popleft()
    return left

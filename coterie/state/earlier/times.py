"""Moves tasks on as the leader's time passes, in formats 5 and 6.

Other commands carry the time of their sender, whose clock may be wrong. So format 6 measures nothing from those times. A period that
such a command begins counts from the leader's next `AdvanceTasks`.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from coterie.state.earlier.scheduler import DRAIN_TIME
from coterie.state.earlier.store import EarlierQueue, EarlierStore
from coterie.state.tasks.commands import TaskRecord
from coterie.state.tasks.queue import Stamp

CHECK_WITHIN: Final = 1000  # milliseconds after which the leader checks the time of a retry
SKEW: Final = 5000  # milliseconds by which another clock may differ from the leader's before the leader corrects its times


def advance_at(store: EarlierStore) -> float:
    """Return when the leader must propose `AdvanceTasks`, in milliseconds since 1970."""
    times = [math.inf]
    for queue in store.queues.values():
        if queue.delayed and (task := store.next_delayed(queue)) is not None:
            times.append(task.due)
        if queue.stamps:
            times.append(queue.stamps[0].time + queue.keep)
        elif queue.results and not store.upgraded:
            times.append(store.records[next(iter(queue.results))].ended + queue.keep + queue.slack)
    if (task := store.next_expiring()) is not None:
        times.append(task.expires)
    times += (task.due + DRAIN_TIME for task in store.spaced.values() if task.due + DRAIN_TIME > store.clock)
    times += (run.alone_until for each in store.alone if (run := store.running[each].run) is not None and run.alone_until)
    return min(times)


def advance_within(store: EarlierStore) -> float:
    """Return the milliseconds for which new periods may wait for the leader's time."""
    if not store.upgraded:
        return math.inf
    waits = [queue.slack / 2 for queue in store.queues.values() if _unstamped(store, queue)]
    return min([*waits, CHECK_WITHIN if store.unchecked else math.inf])


def _unstamped(store: EarlierStore, queue: EarlierQueue) -> int:
    """Return the order of the latest result if no stamp covers it, or else 0."""
    last = store.records[next(reversed(queue.results))].order if queue.results else 0
    return last if not queue.stamps or queue.stamps[-1].order < last else 0


def set_clock(store: EarlierStore, time: int) -> None:
    """Let the new periods count from the leader's time, and end those of suspects."""
    went_back, store.clock = time < store.clock, time
    for queue in store.queues.values():
        if went_back:
            queue.stamps = deque(Stamp(each.order, min(each.time, time), min(each.opened, time)) for each in queue.stamps)
        if order := _unstamped(store, queue):
            queue.stamp(order, time)
    for task in [store.records[each] for each in store.unchecked]:
        if task.run is None:
            wrong = abs(task.due - task.pause - time) > SKEW
            store.put(replace(task, due=time + task.pause if wrong else task.due, pause=0))
    for task in [store.running[each] for each in store.alone]:
        assert task.run is not None
        until = min(task.run.alone_until or math.inf, time + task.run.alone)
        store.amend(task, alone=task.run.alone if time < until else 0, alone_until=until)
        if time >= until:
            del store.alone[task.id]
    store.unchecked.clear()
    if store.spaced or store.any_closed:
        store.stirred.update(store.queues)


def stamp_earlier_results(store: EarlierStore) -> None:
    """Let the results of format 5 keep their times."""
    for queue in store.queues.values():
        for task in map(store.records.__getitem__, queue.results):
            queue.stamp(task.order, task.ended)
            store.clock = max(store.clock, task.ended)  # if that is in the future, the leader takes it back


def delayed_in_order(store: EarlierStore, queues: Iterable[EarlierQueue]) -> Iterator[TaskRecord]:
    """Yield the delayed tasks by due time. The caller must change each one."""
    heads = [(task.due, task) for queue in queues if (task := store.next_delayed(queue)) is not None]
    heapq.heapify(heads)
    while heads:
        yield (first := heapq.heappop(heads)[1])
        if (task := store.next_delayed(store.queues[first.name])) is not None:
            heapq.heappush(heads, (task.due, task))


def release_delayed(store: EarlierStore, time: int, left: int) -> int:
    """Let up to `left` due tasks wait for a slot. Returns how many more could have."""
    for task in delayed_in_order(store, store.queues.values()):
        if not left or task.due > time:
            break
        store.become_due(task)
        left -= 1
    return left


def forget_results(store: EarlierStore, time: int, left: int) -> int:
    """Remove up to `left` results whose `keep` is over. Returns the rest of `left`."""
    for queue in store.queues.values():
        results, stamps = queue.results, queue.stamps
        while left and not store.upgraded and results and store.records[oldest := next(iter(results))].ended + queue.keep <= time:
            store.remove(oldest)
            left -= 1
        while left and stamps and stamps[0].time + queue.keep <= time:
            if results and store.records[oldest := next(iter(results))].order <= stamps[0].order:
                store.remove(oldest)
                left -= 1
            else:
                stamps.popleft()
    return left

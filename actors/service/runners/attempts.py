"""What a process knows about one name of tasks, and about one attempt."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

import attrs

from coterie.actors.runtime import LightFuture, presence
from coterie.actors.service.holder import Item
from coterie.actors.service.runners.core import Call, Execution, Source
from coterie.actors.service.runners.options import TaskOptions
from coterie.actors.state.ownership import Owned
from coterie.actors.state.task_commands import Progress, TaskRecord, Work

RESERVE: Final = 3  # commits: a process takes as many tasks of a short function in reserve as it finishes in this time
MAX_AHEAD: Final = 128  # tasks of one name in that reserve
SAMPLE: Final = 16  # attempts after which the reserve is set again
SAMPLE_TIME: Final = 1.0  # seconds within which they must end. A function that runs less often needs no reserve


@attrs.define(eq=False)
class Registration:
    """The slots of this process for one name.

    Attributes:
        pool: See `Work`.
        working: The functions that use a slot.
        lent: The functions that have given up their slot while they wait.
        ahead: See `Work`. It follows from the `seconds` that the last `samples` attempts took, since `sampled_at`.
        item: Its lease. None while the process is not registered.
        known: What the cluster has confirmed, without the time and the slots of the pool. None: it must be sent again.
        version: Rises when the cluster may have lost what was sent before.
        recalled: A task has arrived although this process stops, so the state may have an earlier registration.
    """

    options: TaskOptions
    pool: str = ""
    working: int = 0
    lent: int = 0
    ahead: int = 0
    samples: int = 0
    seconds: float = 0.0
    sampled_at: float = -math.inf
    item: Item | None = None
    known: Work | None = None
    version: int = 0
    sending: bool = False
    retry_at: float = -math.inf
    warned: bool = False
    recalled: bool = False

    def took(self, seconds: float, commit: float, now: float) -> bool:
        """Note the duration of an attempt. Returns whether the reserve has changed.

        A function is short if its attempts take less than the seconds of a `commit`.
        """
        if now > self.sampled_at + SAMPLE_TIME:
            self.samples, self.seconds, self.sampled_at = 0, 0.0, now
        self.samples += 1
        self.seconds += seconds
        if self.samples < SAMPLE:
            return False
        mean, self.samples, self.seconds, self.sampled_at = self.seconds / self.samples, 0, 0.0, now
        fits = min(MAX_AHEAD, int(self.options.concurrency * RESERVE * commit / max(mean, 1e-6))) if mean < commit else 0
        if self.options.limit or self.options.timeout or self.ahead / 3 <= fits < 2 * self.ahead or fits == self.ahead:
            return False  # each change costs a command
        self.ahead = fits
        return True


class Attempt(Execution):
    """One attempt of a task in this process.

    Attributes:
        forced: Resolved when it is cancelled with `force`.
        pool: See `Work`.
        since: When it came to wait for a slot, and later when its function was called.
        drains_until: For a suspect that waits for this process to become empty: when it gives up. Otherwise 0.
        outstays: It is past its timeout, and ends only when its function does.
        crowded: Another attempt has run beside it. `froze`: and its timeout has passed while this process was frozen.
        begun: The cluster knows that it has begun, or will. `proves`: it leaves proof of that for its node.
        progress: The latest report, until it is sent. The next may go at `note_at`.
        waits: How many of its threads wait for another task.
        lends: While it has given up its slot: whether that includes the slot of its name. See `Slots.lend`.
    """

    def __init__(self, source: Source, task: TaskRecord, registration: Registration, now: Callable[[], float]) -> None:
        run, options = task.run, registration.options
        assert run is not None
        super().__init__(source, Owned("task", task.id, run.process), run.ttl, now, options.grace, run.timeout)
        self.task, self.options, self.token, self.registration, self.pool = task, options, run.token, registration, registration.pool
        self.call = Call("task", task.name, task.id, task.due, task.attempt, run.token, task, options)
        self.reserved, self.confirm = run.reserved, run.confirm
        self.forced = LightFuture()
        self.since = self.note_at = -math.inf
        self.drains_until = 0.0
        self.outstays = self.begun = self.proves = self.crowded = self.froze = False
        self.progress: Progress | None = None
        self.waits = 0
        self.lends: bool | None = None
        self._entry: dict[None, bool] = {}  # the first of `enter` and `refuse_entry` decides, and `setdefault` is atomic

    @property
    def awaits_loop(self) -> bool:
        """Whether it has started, but the event loop has not yet got to its call."""
        return self.options.on_loop and self.working and not self._entry

    def enter(self) -> bool:
        if not self._entry and self._entry.setdefault(None, True) and self.proves:
            presence.note_begun(self.owned.process, self.task.id, self.token)
        return self._entry[None]

    def untie(self) -> None:
        """Let an attempt that is over be freed without the garbage collector."""
        if not self.working:
            self.gone.drop_callbacks()
            self.interrupted.drop_callbacks()

    def refuse_entry(self) -> bool:
        """Keep the event loop from calling the function. Returns whether that worked."""
        return self.awaits_loop and not self._entry.setdefault(None, False)

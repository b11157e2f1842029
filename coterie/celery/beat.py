"""Lets every replica run beat, while only one sends tasks: `coterie_beat = True`.

The service keeps the application's scheduler, which ticks only under a lock. The next beat learns the last runs from a map.
A scheduler with storage of its own is created anew for each turn, so that it reads what its predecessor has stored.
"""

from __future__ import annotations

import contextlib
import copy
import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import pykka
from celery import beat

from coterie.actors.errors import CoterieError, LockLost, LockTimeout
from coterie.actors.host_process.patches import patching
from coterie.actors.runtime import arguments, run_in_thread
from coterie.celery.held_signals import holding_signals
from coterie.celery.last_runs import LastRuns, Schedule, fitted
from coterie.celery.process import cluster, namespace
from coterie.locks import Held
from coterie.proto.record_batch import MAX_NAME

LOG: Final = logging.getLogger("coterie.celery")
PATIENCE: Final = 10.0  # most seconds for which one tick waits for the lock
PAUSE: Final = 1.0  # seconds before the next tick, if the cluster has not answered
SEND_PATIENCE: Final = 5.0  # most seconds for which SIGTERM waits for a tick
CLOSE_PATIENCE: Final = 1.5  # seconds to store the last runs at the end, and again to release the lock


class _NoFile(dict[str, object]):
    """Replaces the default scheduler's file, which beats in one folder can't share."""

    def sync(self) -> None:
        """Do nothing, since the map has the last runs."""

    close = sync


@patching("celery.PersistentScheduler._store", "each beat needs a schedule file of its own")
def _leave_file(scheduler: beat.PersistentScheduler) -> None:
    file = scheduler._store
    scheduler._store = _NoFile(entries=scheduler.schedule)
    file["entries"] = {}  # they become stale now, and would make a later beat repeat runs
    file.close()


def _has_own_storage(kind: Any) -> bool:
    overrides = any(getattr(kind, name, None) is not getattr(beat.Scheduler, name) for name in ("schedule", "sync", "reserve"))
    return overrides and not issubclass(kind, beat.PersistentScheduler)


def _has_plain_entries(kind: Any) -> bool:
    """Return False if entries manage their last runs, as the rows of a database do."""
    if not issubclass(kind, beat.Scheduler):
        return False
    return not _has_own_storage(kind) or getattr(kind.Entry, "__next__", None) is beat.ScheduleEntry.__next__


class _Customisation:
    """The changes that handlers of signals make to a scheduler before its first tick."""

    def __init__(self, scheduler: beat.Scheduler) -> None:
        self._scheduler = scheduler
        self._attributes = dict(vars(scheduler))
        self._entries = {name: copy.copy(entry) for name, entry in _plain_entries(scheduler).items()}
        self._removed: set[object] = set()

    def finish(self, close: Callable[[], object]) -> None:
        """Close the scheduler, and keep only what has changed."""
        entries = _plain_entries(self._scheduler)
        self._removed = self._entries.keys() - entries.keys()
        self._entries = {name: entry for name, entry in entries.items() if name not in self._entries or entry != self._entries[name]}
        close()  # first, because it releases what some attributes hold
        public = {name: value for name, value in vars(self._scheduler).items() if not name.startswith("_") and name not in ("data", "sync")}
        self._attributes = {name: value for name, value in public.items() if value is not self._attributes.get(name)}

    def apply(self, scheduler: beat.Scheduler) -> None:
        vars(scheduler).update(self._attributes)
        for name in self._removed:
            scheduler.schedule.pop(name, None)
        for name, entry in self._entries.items():
            scheduler.schedule.setdefault(name, entry).update(entry)


def _plain_entries(scheduler: beat.Scheduler) -> Schedule:
    return dict(scheduler.schedule) if _has_plain_entries(type(scheduler)) else {}


class _Turn(NamedTuple):
    """The time in which this beat is the active one."""

    held: Held
    runs: LastRuns
    release: Callable[[], object]

    def store(self, schedule: Schedule) -> None:
        self.held.check()  # the next beat may have stored later runs
        self.runs.store(schedule)


class SingleActive:
    """Takes over `tick` and `close` of a beat service's scheduler.

    Args:
        name: Of the lock, and of the map with the last runs.
    """

    def __init__(self, service: beat.Service, name: str) -> None:
        self._service = service
        self._name = name
        self._configured = set(service.app.conf.beat_schedule)
        self._has_ticked = False
        self._is_ticking = False
        self._is_closed = False
        self._turn: _Turn | None = None
        self._adopt(service.scheduler)
        self._customisation: _Customisation | None = None  # None if one scheduler serves all turns
        if _has_own_storage(type(service.scheduler)):
            self._customisation = _Customisation(service.scheduler)
        _watch_scheduler(service, self._replace)

    def _replace(self, scheduler: Any) -> None:
        """Take over the scheduler that a handler of a signal has given the service."""
        if scheduler is self._scheduler:
            return
        if self._has_ticked or not isinstance(scheduler, beat.Scheduler):
            LOG.warning("coterie_beat doesn't cover the new scheduler, so every beat may send the tasks; choose it with beat_scheduler")
            return
        self._scheduler.tick = self._tick  # the new one may call the old one
        self._scheduler.close = self._close or (lambda: None)
        self._is_closed = False  # the handler may have closed the old one
        self._adopt(scheduler)
        self._customisation = None  # we don't know its arguments, so it serves all turns if the map can update it
        if not _has_plain_entries(type(scheduler)):
            self._service.scheduler_cls = type(scheduler)
            self._service.max_interval = scheduler.max_interval
            self._customisation = _Customisation(scheduler)

    def _adopt(self, scheduler: Any) -> None:
        self._tick: Callable[[], float] = scheduler.tick
        self._close: Callable[[], object] | None = scheduler.close  # None once it is closed
        scheduler.tick = self.tick
        scheduler.close = self.close
        self._scheduler = self._service.scheduler = scheduler

    def tick(self) -> float:
        """Send a task if one is due. Returns the seconds until the next call."""
        self._exit_if_closed()
        try:
            self._is_ticking = True
            interval = self._tick_in_turn()
        finally:
            self._is_ticking = False
        self._exit_if_closed()
        return interval

    def _tick_in_turn(self) -> float:
        if not self._has_ticked:
            self._has_ticked = True
            self._prepare()
        try:
            turn = self._turn = self._turn or self._await_turn()
            self._exit_if_closed()
            turn.held.check()
            with holding_signals(SEND_PATIENCE):  # A run is sent and stored in two steps, so an exit between them would lose or repeat it.
                interval = self._tick()
                turn.store(self._restored(turn.runs))  # a subclass may add entries in its tick
        except LockTimeout:
            return 0
        except LockLost:
            LOG.warning("this beat was cut off from the cluster, so another one takes over")
            self._end_turn(close=self._customisation is not None)
            return 0
        except CoterieError as error:
            LOG.warning("beat waits for the cluster: %s", error)
            return PAUSE
        return interval

    def _prepare(self) -> None:
        """Get ready to wait, now that all handlers of `beat_init` have run."""
        if self._customisation is not None:
            self._customisation.finish(self._close_scheduler)
            return
        if type(self._scheduler) is beat.PersistentScheduler:  # a subclass may keep more in its file
            _leave_file(self._scheduler)
        configured = self._service.app.conf.beat_schedule
        self._scheduler.update_from_dict({name: configured[name] for name in configured.keys() - self._configured})

    def _exit_if_closed(self) -> None:
        if self._is_closed:  # a finaliser or an import can swallow the SystemExit of Celery's signal handler
            raise SystemExit

    def _await_node(self) -> None:
        """Wait in short steps, because a signal doesn't always interrupt a wait."""
        link = run_in_thread("coterie/beat", cluster().start)
        while not link.done:
            with contextlib.suppress(pykka.Timeout):
                link.get(timeout=PAUSE)
            self._exit_if_closed()
        link.get()

    def _await_turn(self) -> _Turn:
        self._await_node()
        # A beat in a thread stops only between two ticks, and so has a short `max_interval`.
        wait = min(PATIENCE, max(PAUSE, self._scheduler.max_interval))
        lock = contextlib.ExitStack()
        held = lock.enter_context(cluster().lock(self._name, wait=wait))
        try:
            runs = LastRuns(cluster().map(self._name))
            if self._customisation is not None:
                self._renew(self._customisation, held)
            self._restored(runs)
        except BaseException:
            _briefly(lock.close)
            raise
        LOG.info("this beat is the active one")
        return _Turn(held, runs, lock.close)

    def _renew(self, customisation: _Customisation, held: Held) -> None:
        scheduler: Any = self._service.get_scheduler()
        self._adopt(scheduler)
        customisation.apply(scheduler)
        scheduler.sync_every_tasks = 1  # or the next beat would send these tasks again
        should_sync = scheduler.should_sync
        scheduler.should_sync = lambda: not held.lost.is_set() and should_sync()

    def _restored(self, runs: LastRuns) -> Schedule:
        """Return the entries for the map, which now know the runs of earlier beats."""
        entries = _plain_entries(self._scheduler)
        if runs.restore(entries):
            self._scheduler.old_schedulers = None  # so that it sorts the entries again
        return entries

    def close(self) -> None:
        """Store the schedule, and let the next beat take over.

        SIGTERM calls this, perhaps during a tick that still uses the storage. The service calls it again when that tick has ended.
        """
        self._is_closed = True
        if not self._is_ticking:
            self._end_turn(close=True)

    def _end_turn(self, close: bool) -> None:
        turn, self._turn = self._turn, None
        try:
            is_stale = turn is not None and not _briefly(partial(turn.store, self._restored(turn.runs)))
            if is_stale and self._customisation is not None:
                self._scheduler.sync = lambda: None
            if close:
                self._close_scheduler()
        finally:
            if turn is not None:
                _briefly(turn.release)

    def _close_scheduler(self) -> None:
        close, self._close = self._close, None
        if close is not None:
            close()
            self._scheduler.sync = lambda: None  # the service still calls it


def _watch_scheduler(service: Any, on_change: Callable[[Any], None]) -> None:
    """Report assignments to `service.scheduler`. No signal follows the last handler."""
    kind: Any = type(service)

    def assign(self: object, name: str, value: object) -> None:
        kind.__setattr__(self, name, value)
        if name == "scheduler":
            on_change(value)

    service.__class__ = type(kind.__name__, (kind,), {"__setattr__": assign})


def _briefly(call: Callable[[], object]) -> bool:
    """Return whether a call to the cluster succeeds soon. If not, it may go on."""
    try:
        run_in_thread("coterie/beat", call).get(timeout=CLOSE_PATIENCE)
    except CoterieError, pykka.Timeout, pykka.ActorDeadError:
        return False
    return True


def run_one(service: Any, setting: object) -> None:
    """Put the scheduler under a lock if `setting` is True, or the name of a schedule."""
    setting = arguments.if_valid(arguments.switch, setting)
    if setting is False or hasattr(service, "coterie_beat"):
        return
    with patching("celery.Service.scheduler", "every beat sends the tasks, and you must run only one"):
        broker = service.app.connection_for_write()  # it doesn't connect
        name = namespace(broker.virtual_host, broker.transport_options) + ("celery-beat" if setting is True else f"celery-beat/{setting}")
        service.coterie_beat = SingleActive(service, fitted(name, MAX_NAME, "celery-beat/"))
        LOG.info("this beat sends tasks when no other one does")

"""Lets every replica run beat, while only one sends tasks: `coterie_beat = True`.

The beat that holds a lock runs the application's scheduler, and creates it anew, so that it reads what its predecessor has stored.
Celery's default scheduler would store that in a local file, so one with a map takes its place.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from datetime import datetime
from typing import Any, Final

from celery import beat

from coterie.actors.errors import CoterieError, LockLost, LockTimeout
from coterie.actors.runtime import arguments
from coterie.actors.runtime.patches import patching
from coterie.celery.process import cluster, namespace
from coterie.locks import Held
from coterie.maps import Map

LOG: Final = logging.getLogger("coterie.celery")
PATIENCE: Final = 10.0  # seconds for which one tick waits for the lock
PAUSE: Final = 1.0  # seconds before the next tick, if the cluster has not answered


class MapScheduler(beat.Scheduler):
    """Runs `beat_schedule`, and keeps the last run of each entry in a map."""

    def __init__(self, app: Any, runs: Map[Any], **more: Any) -> None:
        self._runs = runs
        self._stored: dict[str, Any] = {}
        super().__init__(app, **more)

    def setup_schedule(self) -> None:
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)
        self._stored = dict(self._runs.items())
        for name in self._stored.keys() - self.schedule.keys():
            self._runs.delete(name)
        for name, entry in self.schedule.items():
            if (run := self._stored.get(name)) is not None:
                last = datetime.fromisoformat(run["last"])
                entry.last_run_at = last.astimezone(entry.last_run_at.tzinfo) if last.tzinfo else last
                entry.total_run_count = run["count"]
        self.sync()  # a new entry's interval counts from now, whichever beat is active at its end

    def sync(self) -> None:
        for name, entry in self.schedule.items():
            run = {"last": entry.last_run_at.isoformat(), "count": entry.total_run_count}
            if run != self._stored.get(name):
                self._runs.put(name, run)
                self._stored[name] = run


class SingleActive:
    """Takes the place of a beat service's scheduler, and runs it under a lock.

    Args:
        name: Of the lock, and of the map of a `MapScheduler`.
    """

    def __init__(self, service: beat.Service, name: str) -> None:
        self._service, self._name = service, name
        self._first = service.scheduler  # what it has read is stale by the time this beat is active
        self._in_file = type(self._first) is beat.PersistentScheduler
        self.max_interval = self._first.max_interval
        self._turn = contextlib.ExitStack()
        self._active: tuple[Held, beat.Scheduler] | None = None

    def tick(self) -> float:
        """Send a task if one is due. Returns the seconds until the next call."""
        try:
            if self._active is None:
                self._close_first()
                self._active = self._turn.enter_context(self._scheduler())
            held, scheduler = self._active
            held.check()
            interval: float = scheduler.tick()
        except LockTimeout:
            return 0
        except LockLost:
            LOG.warning("this beat was cut off from the cluster, so another one takes over")
            self.close()
            return 0
        except CoterieError as error:
            LOG.warning("beat waits for the cluster: %s", error)
            return PAUSE
        return interval

    @contextlib.contextmanager
    def _scheduler(self) -> Iterator[tuple[Held, beat.Scheduler]]:
        with cluster().lock(self._name, wait=PATIENCE) as held:
            service = self._service
            if self._in_file:
                scheduler: Any = MapScheduler(service.app, cluster().map(self._name), max_interval=service.max_interval)
            else:
                scheduler = service.get_scheduler()
            scheduler.sync_every_tasks = 1  # or the next beat would send these tasks again
            LOG.info("this beat is the active one")
            try:
                yield held, scheduler
            finally:
                self._active = None
                if held.lost.is_set():
                    scheduler.sync = lambda: None  # the next beat may have stored later runs
                scheduler.close()

    def should_sync(self) -> bool:
        return self._active is not None and not self._active[0].lost.is_set() and bool(self._active[1].should_sync())

    def _do_sync(self) -> None:
        if self._active is not None:
            with contextlib.suppress(CoterieError):  # the next task or the end of this beat stores the runs
                self._active[1]._do_sync()

    def close(self) -> None:
        """Store the schedule, and let the next beat take over."""
        self._close_first()
        with contextlib.suppress(CoterieError):
            self._turn.close()

    def _close_first(self) -> None:
        first, self._first = self._first, None
        if first is not None:
            first.close()


def run_one(service: beat.Service, setting: object) -> None:
    """Replace the scheduler if `setting` is True, or the name of a schedule."""
    setting = arguments.if_valid(arguments.switch, setting)
    if setting is False:
        return
    scheduler = None
    with patching("celery.Service.scheduler", "every beat sends the tasks, and you must run only one"):
        scheduler = service.scheduler
    if scheduler is not None and not isinstance(scheduler, SingleActive):
        broker = service.app.connection_for_write()  # it doesn't connect
        name = namespace(broker.virtual_host, broker.transport_options) + "celery-beat"
        service.scheduler = SingleActive(service, name if setting is True else f"{name}/{setting}")
        LOG.info("this beat sends tasks when no other one does")

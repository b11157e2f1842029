"""Locks that are taken and released by calls, and that may have a timeout.

Their holders never check for a loss, so their leases are long enough to outlast an outage.
A waiter that has vanished must not get such a lock. So the queue grants it only briefly, and the waiter then claims it.
"""

from __future__ import annotations

import contextlib
import logging
import math
import shlex
import time
from collections.abc import Callable
from functools import partial
from typing import Final

import msgpack

from coterie.actors.errors import UNFIT, LockTimeout, NoQuorum
from coterie.actors.host_process import forks
from coterie.actors.runtime import clock
from coterie.actors.runtime.durations import LONGEST
from coterie.proto.client_names import is_client
from coterie.proto.packing import pack
from coterie.sdk.link import Link
from coterie.sdk.link.busy import diagnose
from coterie.sdk.shared.keeper import LeaveLock, Locks, Take, TaskLock
from coterie.sdk.shared.lock_requests import RETRY_PAUSE, RETRYABLE
from coterie.state import work_origin
from coterie.state.codec import decode_result
from coterie.state.commands import Done, ExtendLock
from coterie.state.messages import StateRead, request
from coterie.state.ownership import CLAIM_WITHIN, TIMED_TTL, UNTIMED_TTL

LOG: Final = logging.getLogger("coterie.locks")


class TimedLocks:
    """Any thread may release or extend a lock that another one has taken."""

    def __init__(self, link: Callable[[], Link], locks: Locks) -> None:
        self._link = link
        self._locks = locks

    def take(self, name: str, wait: float | None, timeout: float, patience: float) -> TaskLock | None:
        """Take a lock, or return None if it stays taken. See `LockItem` for the times.

        Raises:
            NoQuorum, Overloaded: The cluster has not said whether the lock is free.
            DiskFull: The disk of this host is full.
        """
        ttl = TIMED_TTL if timeout else UNTIMED_TTL
        limit = math.inf if wait is None else wait
        deadline = clock.now() + limit
        item = self._take_if_free(name, ttl, timeout, max(patience, limit))
        while item is None and (left := deadline - clock.now()) > 0:
            item = self._request(name, left, ttl, CLAIM_WITHIN, patience)
            if item is not None and not self._claim(item, timeout, patience):
                item = None
        return item

    def _take_if_free(self, name: str, ttl: float, timeout: float, patience: float) -> TaskLock | None:
        """Ask without queueing. In a task, wait for the repair of an unfit node.

        Such a node may have missed the grant, so the keeper releases a refused request.
        Each attempt has a new number, because that release may arrive late.
        """
        deadline = clock.now() + patience
        while True:
            try:
                return self._request(name, 0.0, ttl, timeout, patience)
            except RETRYABLE as error:
                if error.reason != UNFIT or not _in_task():
                    raise
                time.sleep(RETRY_PAUSE)
                patience = deadline - clock.now()
                if patience < RETRY_PAUSE:
                    raise NoQuorum(f"lock {name!r} was not taken: {error}") from None

    def _request(self, name: str, wait: float, ttl: float, timeout: float, patience: float) -> TaskLock | None:
        # The request gets a new task identity, because a thread may wait for the timeout of its own lock.
        item = self._locks.request(name, wait, ttl, object())
        item.timeout = timeout
        item.patience = patience
        queues = wait > 0
        # Tasks and clients wait for a repair: an error would break a task's workflow, and a client can move to another node.
        item.awaits_repair = (queues and _in_task()) or is_client(item.owned.process)
        item.probes = queues and not item.awaits_repair
        try:
            item.keeper.ask(Take(item))
            item.gone.on_done(partial(_abandon, item))  # A holder that relies on the timeout never releases the lock itself.
        except LockTimeout:
            if item.answered and (wait or not item.token):  # A grant without a wait shows that the lock was free.
                return None
            if not queues and (item.asking or item.sent):
                _warn_client(item)
            why = item.why or "the cluster has not answered; see `coterie status`"
            raise diagnose(self._link(), f"lock {name!r} was not taken: {why}") from None
        except BaseException:
            _abandon(item)
            raise
        return item

    def _claim(self, item: TaskLock, timeout: float, patience: float) -> bool:
        """Give a waiter's short grant its real timeout, or else give it up."""
        claimed = False
        try:
            with contextlib.suppress(*RETRYABLE):
                claimed = self.extend(item, timeout or LONGEST, replace=True, patience=min(patience, CLAIM_WITHIN))
            item.timeout = timeout
        finally:
            if not claimed:
                _abandon(item)
        return claimed

    def release(self, item: TaskLock) -> bool:
        """Release a lock. Returns whether this process held it until now."""
        if _has_ended(item):
            return False
        try:
            held = bool(item.keeper.ask(LeaveLock(item)))
        except BaseException:  # A signal handler has raised. Without `_abandon`, the keeper would renew the lock forever.
            _abandon(item)
            raise
        if item.unreleased:
            _warn_client(item)
        return held

    def extend(self, item: TaskLock, seconds: float, replace: bool, patience: float | None = None) -> bool:
        """Add to the timeout, or replace it. Returns False if the lock has ended."""
        if _has_ended(item):
            return False
        result = decode_result(self._link().ask(request(ExtendLock(item.name, item.token, seconds, replace), patience)).result)
        return isinstance(result, Done) and result.revision > 0

    def holds(self, item: TaskLock) -> bool:
        """Ask the cluster whether this process still holds a lock."""
        return not _has_ended(item) and self.token(item.name) == item.token

    def token(self, name: str) -> int:
        """Return the fencing token of a lock's holder, or 0 if the lock is free."""
        return int(msgpack.unpackb(self._link().ask(StateRead("lock", pack((name,))))))


def _in_task() -> bool:
    return work_origin.of_caller() != work_origin.NEW


def _warn_client(item: TaskLock) -> None:
    """Warn of a pending release now, since a process may end without exit handlers."""
    if is_client(item.owned.process):  # Only a client needs the warning, because a node releases the locks of its own host.
        LOG.warning(
            "lock %r may still be taken, because the cluster has not answered. This client keeps trying to release it. "
            "If it exits first, and `coterie locks` still shows the process %s as the holder, run `coterie locks break %s`",
            item.name,
            item.owned.process,
            shlex.quote(item.name) if item.name.isprintable() else "NAME",
        )


def _has_ended(item: TaskLock) -> bool:
    forks.notice()
    return item.over or item.lost.is_set()


def _abandon(item: TaskLock) -> None:
    item.over = True
    item.keeper.send(LeaveLock(item))

"""Holds tasks and tells back until the caller's transactions have committed.

This module finds those transactions, and is quick to import. `commits` does the rest.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections

from coterie.actors.errors import InvalidRequest
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.orm.thread_connections import has_own_block
from coterie.actors.orm.transactions import TRANSACTIONS
from coterie.django.options import ON_COMMIT, switch

if TYPE_CHECKING:
    from coterie.durable.caller.deferred_tells import HeldTell
    from coterie.taskqueue.tasks.deferred import Deferred


def install() -> None:
    """Let tasks and tells wait for the transactions of Django."""
    install_for_tasks()
    TRANSACTIONS.is_open = _is_open
    TRANSACTIONS.hold = _hold_tell


def install_for_tasks() -> None:
    """Let tasks wait for Django's transactions, also in a project without our app."""
    if TRANSACTIONS.begin is not _begin:
        TRANSACTIONS.begin, TRANSACTIONS.in_thread = _begin, _in_thread
        TRANSACTIONS.by_default = lambda: settings.configured and of_project()


def checked(name: str, on_commit: object) -> bool:
    """Return the value of a setting. Raises ImproperlyConfigured."""
    if not isinstance(on_commit, bool):
        raise ImproperlyConfigured(f"settings.{name}: ON_COMMIT must be True or False, got {on_commit!r:.80}")
    return on_commit


def of_project() -> bool:
    """Return whether `@cluster.task` waits for the commit by default."""
    return switch(ON_COMMIT)


async def _in_thread[T](on_commit: bool | None, defer: Callable[[], T]) -> T:
    """Call `defer` in the thread that has the connections of a coroutine."""
    return await sync_to_async(defer)() if settings.configured and (on_commit or (on_commit is None and of_project())) else defer()


def _in_transaction() -> list[Any]:
    """Return the caller's connections that are inside an atomic block."""
    # Without autocommit, the end of a block commits nothing, and Django may never run the callbacks.
    return [each for each in connections.all(initialized_only=True) if each.in_atomic_block and each.commit_on_exit]


def _is_open() -> bool:
    return bool(settings.configured) and any(map(has_own_block, _in_transaction()))


def _hold_tell(tell: HeldTell) -> bool:
    if (hold := _begin(True)) is not None:
        hold(tell)
    elif settings.configured and asyncio._get_running_loop() is not None:
        raise InvalidRequest(
            f"a blocking tell to the actor {tell.name!r} can't wait for the commit in a coroutine, whose transaction is in another thread; "
            "use `await sync_to_async(address.tell)(…)`"
        )
    return hold is not None


def _begin(on_commit: bool | None) -> Callable[[Deferred | HeldTell], None] | None:
    if not settings.configured or not (on_commit or of_project()):  # a program may import this package, and use no Django
        return None
    inside = _in_transaction()
    own = [each for each in inside if has_own_block(each)]
    # `TestCase` opens a block on each database, but `captureOnCommitCallbacks` stands in for the commit of one.
    waited = own or [each for each in inside if each.alias == DEFAULT_DB_ALIAS] or inside[:1]
    if not waited:
        return None
    with IMPORTING:
        from coterie.django.commits import hold

    return functools.partial(hold, waited)

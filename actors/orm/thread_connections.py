"""Finds Django's open transactions in threads that can't be asked.

Django keeps its connections in thread-local storage, and hides them from the thread's own event loop.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import sys
import threading
import weakref
from collections.abc import Collection, Iterator
from typing import Any, Final

_known: Final[weakref.WeakSet[Any]] = weakref.WeakSet()  # Once `_watch` has run, this set has the connections that were ever opened.


def has_own_block(connection: Any) -> bool:
    """Return whether a connection is inside `atomic`, apart from a test's."""
    return not all(getattr(block, "_from_testcase", False) for block in getattr(connection, "atomic_blocks", ()))


def may_be_in_atomic_block(threads: Collection[int | None] | None) -> bool:
    """Return False if no connection that these threads can use is inside `atomic`.

    Args:
        threads: Their identifiers, or None for all threads.
    """
    if not _watch() and (threads is None or threading.main_thread().ident in threads):
        return True
    return any(has_own_block(each) and (threads is None or each._thread_ident in threads or each.allow_thread_sharing) for each in _known)


@functools.cache
def _watch() -> bool:
    """Fill `_known`. Return False if it may lack a connection of the main thread."""
    from django.db.backends.base.base import BaseDatabaseWrapper
    from django.db.backends.signals import connection_created

    connection_created.connect(_note)
    # The signal has missed the connections that are open already, and Django has no list of them.
    classes = [BaseDatabaseWrapper]
    for each in classes:
        classes += each.__subclasses__()
    _known.update(each for each in gc.get_referrers(*classes) if type(each) in classes and hasattr(each, "_thread_ident"))
    # The search misses the objects that a server has frozen before its fork, which only the main thread survives.
    return not gc.get_freeze_count()


def _note(connection: Any, **_: object) -> None:
    _known.add(connection)


@contextlib.contextmanager
def outside_loop() -> Iterator[None]:
    """Show a coroutine the connections of the code that runs its event loop.

    The block must not await.
    """
    events = sys.modules["asyncio"].events
    loop = events._get_running_loop()
    try:
        events._set_running_loop(None)
        yield
    finally:
        events._set_running_loop(loop)

"""Lets tasks and tells find the application's transactions.

Django's app fills this in at its start, before anything has imported tasks or actors.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from importlib import import_module
from typing import Any, Final

from coterie.actors.host_process.imports import IMPORTING


class Transactions:
    """The link to the application's database. `coterie.django` sets it."""

    # `begin` gets the `on_commit` of a task, which is None if the task leaves it to the project. It returns None if the task need not wait.
    # Otherwise it returns a function, which gets the task with a hold for the transaction, and must `release` it at the commit.
    begin: Callable[[bool | None], Callable[[Any], object] | None] | None = None
    # `in_thread` gets `on_commit` and a function. For a coroutine, it calls the function where `begin` sees the transaction.
    in_thread: Callable[[bool | None, Callable[[], Any]], Awaitable[Any]] | None = None
    # `by_default` returns whether a task that leaves it to the project waits for the commit.
    by_default: Callable[[], bool] = staticmethod(lambda: True)
    # `is_open` returns whether the caller is inside a transaction, apart from that of a test.
    is_open: Callable[[], bool] | None = None
    # `hold` gives a tell to the caller's transaction, which must `release` it at the commit. It returns False without a transaction.
    hold: Callable[[Any], bool] | None = None

    def connect(self) -> None:
        """Set `begin` and `in_thread`, for a project that has not installed our app."""
        with IMPORTING:
            import_module("coterie.django.transactions").install_for_tasks()


TRANSACTIONS: Final = Transactions()

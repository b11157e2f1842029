"""Declares each command of the shared state once, above its class.

All lists of commands derive from these declarations. `SharedState` refuses to start unless each one has a rule.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from types import ModuleType
from typing import Any, Final, NamedTuple, TypeVar

from coterie.proto.formats import VERSIONS
from coterie.transport.tokens import Role

C = TypeVar("C", bound=type)


class Effect(enum.Enum):
    """Whether a command adds data. It decides what a full disk or queue does to it."""

    # A full disk refuses these three.
    ADDS = enum.auto()  # the application's data. Such commands stay in order, and wait if many are under way
    ACQUIRES = enum.auto()  # a lock, a job or a run. A node that can't apply the log refuses it too
    COMMITS = enum.auto()  # an actor's effects or ticks. It passes a full disk if its request says that it `frees`

    # These get into the log despite full queues and disks.
    WORKS = enum.auto()  # on the backlog, which frees it. Otherwise like `ACQUIRES`
    FREES = enum.auto()  # the application's data, or sets its expiry. It stays in order with `ADDS`
    MAINTAINS = enum.auto()  # ends, repairs or records something, and adds little or nothing


class Declaration(NamedTuple):
    """The facts about a command. See `declare`."""

    op: str
    since: int
    role: Role
    effect: Effect


DECLARED: Final[dict[type[Any], Declaration]] = {}


def declare(op: str, *, since: int, role: Role, effect: Effect) -> Callable[[C], C]:
    """Return a decorator that makes a named tuple a command.

    Args:
        op: Its name in the log, which never changes.
        since: The first format that has it. A new command needs a format that no release has yet, since older nodes would stop at it.
        role: OPERATE if a client may send it. NODE for those of the leader, of a restore, and of `Operate`, which writes an audit line.
    """
    if since not in VERSIONS:
        raise ValueError(f"the command {op} has since={since}; use a format with commands from proto/formats.py")
    if role not in (Role.OPERATE, Role.NODE):
        raise ValueError(f"the command {op} has the role {role.name}, which the guard of clients can't check; use OPERATE or NODE")
    if any(each.op == op for each in DECLARED.values()):
        raise ValueError(f"two commands have the name {op}; choose another one")

    def add(kind: C) -> C:
        DECLARED[kind] = Declaration(op, since, role, effect)
        return kind

    return add


def ops_in(module: ModuleType) -> frozenset[str]:
    """Return the names of the commands that a module declares."""
    return frozenset(each.op for kind, each in DECLARED.items() if kind.__module__ == module.__name__)


def ops_with(*effects: Effect) -> frozenset[str]:
    """Return the names of the commands that have one of these effects."""
    return frozenset(each.op for each in DECLARED.values() if each.effect in effects)

"""Inspects the methods that the application's actors override."""

from __future__ import annotations

import contextlib
import dis
import inspect
from collections.abc import Iterable, Iterator
from itertools import pairwise
from types import CodeType

from coterie.actors.host_process.annotations import written_signature


def calls_inherited(kind: type, base: type, name: str, through_helpers: bool = False) -> bool:
    """Return whether each override of a method may call the one that it inherits.

    It may if its class wraps that method, or looks up the name as `super().on_receive` does.

    Args:
        through_helpers: Also follow the override into the methods of the application's other classes.
    """
    for subclass in kind.__mro__[: kind.__mro__.index(base)]:
        if not inspect.isfunction(vars(subclass).get(name)):  # no override, or an object whose code is unknown
            continue
        inherited = [getattr(getattr(parent, name, None), "__code__", None) for parent in subclass.__bases__]
        if any(code in inherited or _looks_up(code, name) for code in _code_of(vars(subclass).values())):
            continue
        if not (through_helpers and _helper_forwards(kind, base, name, vars(subclass)[name])):
            return False
    return True


def _helper_forwards(kind: type, base: type, name: str, override: object) -> bool:
    """Return whether an override leads to a method that calls a parent's `name`."""
    parents = {"super", *(each.__name__ for each in kind.__mro__)}
    original = getattr(base, name).__code__
    for code in _with_helpers(kind, base, name, override):
        names_parent = not parents.isdisjoint(code.co_names + code.co_freevars)  # unlike a call of another object's method
        if code is original or (names_parent and _looks_up(code, name)):
            return True
    return False


def locks_taken(kind: type, base: type, *methods: str) -> set[str]:
    """Return each `x` of `with x` or `x.acquire` in overrides and their helpers."""
    overrides = [(name, vars(each)[name]) for each in kind.__mro__ if each not in base.__mro__ for name in methods if name in vars(each)]
    found = set()
    for name, override in overrides:
        for code in _with_helpers(kind, base, name, override):
            steps = (step for step in dis.get_instructions(code) if step.opname not in ("COPY", "EXTENDED_ARG"))
            for owner, step in pairwise(steps):
                if isinstance(owner.argval, str) and (step.opname in ("BEFORE_WITH", "LOAD_SPECIAL") or step.argval == "acquire"):
                    found.add(owner.argval)
    return found


def _with_helpers(kind: type, base: type, name: str, override: object) -> Iterator[CodeType]:
    """Yield the code of an override, and of the application's methods that it uses."""
    namespaces = [vars(each) for each in kind.__mro__ if each not in base.__mro__]
    pending = [override]
    followed = {name}  # the override hides the inherited methods of its name
    while pending:
        member = pending.pop()
        for code in _code_of([member.__func__ if isinstance(member, staticmethod | classmethod) else member]):
            yield code
            for helper in set(code.co_names) - followed:
                followed.add(helper)
                pending += [namespace[helper] for namespace in namespaces if helper in namespace]


def _code_of(members: Iterable[object]) -> Iterator[CodeType]:
    """Yield the code of functions, and of those that they wrap or define."""
    pending = list(members)
    visited: set[object] = set()
    while pending:
        member = pending.pop()
        if isinstance(member, CodeType):
            yield member
            pending.extend(member.co_consts)
        elif inspect.isfunction(member) and member not in visited:
            visited.add(member)
            pending += [member.__code__, getattr(member, "__wrapped__", None)]
            for cell in member.__closure__ or ():  # not every decorator uses `functools.wraps`
                with contextlib.suppress(ValueError):  # the variable has no value yet
                    pending.append(cell.cell_contents)


def _looks_up(code: CodeType, name: str) -> bool:
    """Return whether code reads this attribute of anything but `self`."""
    if name not in code.co_names:
        return False
    own = ("self", *code.co_varnames[: min(code.co_argcount, 1)])
    steps = pairwise(dis.get_instructions(code))
    return any(step.argval == name and (step.opname == "LOAD_SUPER_ATTR" or owner.argval not in own) for owner, step in steps)


def needs_no_arguments(method: object) -> bool:
    """Return whether `method()` is a valid call."""
    if not callable(method):
        return False
    try:
        written_signature(method).bind()
    except TypeError:
        return False
    except ValueError:  # some built-in methods have no signature
        pass
    return True

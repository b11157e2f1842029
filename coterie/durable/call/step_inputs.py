"""Finds the inputs of a step, and notices if its function changes one.

The inputs are its arguments, those of a `partial`, and the variables of the actor's method that a nested function uses. Only plain data
counts. `turns/input_check` compares the inputs with those of earlier attempts.
"""

from __future__ import annotations

import contextlib
import copy
import inspect
from functools import lru_cache, partial
from itertools import islice
from types import CellType, CodeType, FunctionType, MethodType
from typing import Any, Final

from coterie.durable.encoding.plain_data import SCALARS, fingerprint_of
from coterie.transport.interruptions import ignoring_errors

MAX_INPUTS: Final = 64  # A step stores the digests of at most this many inputs.
MAX_NAME: Final = 64  # It stores at most this many characters of each name.


class StepInputs:
    """The plain inputs of one step, as they were when the method asked for it.

    Args:
        call: The step's function with its arguments.
        is_shared: Whether another task or thread of the method may change the inputs meanwhile. The step then gets copies.

    Attributes:
        call: The function to run.
        fingerprints: By the names of the inputs. An argument without a name has its place, as in "#1".
            The parts of an input follow, as in "people[0]", so that a value can't move unseen inside a batch.
    """

    __slots__ = ("_cells", "_mutable", "_parts", "call", "fingerprints")

    def __init__(self, call: partial[Any], actor_class: type, is_shared: bool) -> None:
        self.call = call
        self.fingerprints: dict[str, bytes] = {}
        self._parts: dict[str, bytes] = {}
        # These hold the inputs that the function could change, each with its fingerprint.
        self._mutable: list[tuple[str, object, bytes]] = []
        self._cells: list[tuple[str, CellType, bytes]] = []
        function: Any = call.func
        args = call.args
        kwargs = call.keywords
        while type(function) is partial:
            args = function.args + args
            kwargs = function.keywords | kwargs
            function = function.func
        # This memo of `deepcopy` keeps the parts that two inputs share.
        copies: dict[int, Any] | None = {} if is_shared else None
        names = _parameters_of(function) if args else ()
        args = tuple([self._take(names[at] if at < len(names) else f"#{at + 1}", each, copies) for at, each in enumerate(args)])
        kwargs = {name: self._take(name, each, copies) for name, each in kwargs.items()}
        if type(function) is FunctionType and (function.__closure__ or function.__defaults__):
            function = self._take_variables(function, actor_class, copies, {*names[: len(args)], *kwargs})
        if is_shared:
            self.call = partial(function, *args, **kwargs)
        if self._parts:
            self.fingerprints.update(islice(self._parts.items(), MAX_INPUTS - len(self.fingerprints)))

    def _note(self, name: str, value: object) -> bytes | None:
        parts: list[bytes] = []
        fingerprint = fingerprint_of(value, parts)
        if fingerprint is not None and len(self.fingerprints) < MAX_INPUTS and name.isprintable():
            name = name[:MAX_NAME]
            self.fingerprints.setdefault(name, fingerprint)
            for place, each in enumerate(parts):
                self._parts.setdefault(f"{name}[{place}]", each)
        return fingerprint

    def _take(self, name: str, value: object, copies: dict[int, Any] | None) -> object:
        """Note an argument, and return the value that the function gets."""
        if (fingerprint := self._note(name, value)) is None or type(value) in SCALARS:
            return value
        with ignoring_errors():  # An instance may have a private part that can't be copied. Its changes then stay unseen.
            value = value if copies is None else copy.deepcopy(value, copies)
            self._mutable.append((name, value, fingerprint))
        return value

    def _take_variables(self, function: FunctionType, actor_class: type, copies: dict[int, Any] | None, given: set[str]) -> FunctionType:
        """Note the method's variables in a function, and return the function to run."""
        code = function.__code__
        if (own := _own_variables(code, actor_class)) is None:
            return function
        cells = dict(zip(code.co_freevars, function.__closure__ or (), strict=True))
        for name in own:
            with ignoring_errors():  # The variable has no value yet, or it can't be copied.
                if (fingerprint := self._note(name, value := cells[name].cell_contents)) is not None:
                    cells[name] = cells[name] if copies is None else CellType(copy.deepcopy(value, copies))
                    self._cells.append((name, cells[name], fingerprint))
        # A default passes a variable too, as in `lambda item=item: …`.
        values = function.__defaults__ or ()
        names = code.co_varnames[code.co_argcount - len(values) : code.co_argcount]
        defaults = tuple(each if name in given else self._take(name, each, copies) for name, each in zip(names, values, strict=False))
        if copies is None:
            return function
        twin = FunctionType(code, function.__globals__, function.__name__, defaults, tuple(cells.values()))
        twin.__kwdefaults__ = function.__kwdefaults__
        twin.__dict__ = function.__dict__
        return twin

    def forget_values(self) -> None:
        """Let `find_change` report nothing."""
        self._mutable.clear()
        self._cells.clear()

    def find_change(self) -> str:
        """Return the name of an input that the function has changed, or ""."""
        # A value that is no longer plain has changed too, as when a library has added its own kind of id.
        for name, value, fingerprint in self._mutable:
            if fingerprint_of(value) != fingerprint:
                return name
        for name, cell, fingerprint in self._cells:
            with contextlib.suppress(ValueError):  # The function has deleted the variable.
                if fingerprint_of(cell.cell_contents) == fingerprint:
                    continue
            return name
        return ""


def _parameters_of(function: Any) -> tuple[str, ...]:
    """Return the names of the arguments that a function takes by their place."""
    is_bound = type(function) is MethodType
    inner = function.__func__ if is_bound else function
    if type(inner) is FunctionType and hasattr(inner, "__wrapped__"):
        inner = inspect.unwrap(inner)
    return inner.__code__.co_varnames[is_bound : inner.__code__.co_argcount] if type(inner) is FunctionType else ()


@lru_cache(maxsize=4096)
def _own_variables(code: CodeType, actor_class: type) -> tuple[str, ...] | None:
    """Return the variables that a function has from a method, if it is nested in one.

    The variables of a decorator or of a test's fake don't count, since they outlast the attempt.
    """
    for base in actor_class.__mro__:
        for attribute in vars(base).values():
            function = attribute.__func__ if isinstance(attribute, staticmethod | classmethod) else attribute
            method = inspect.unwrap(function) if isinstance(function, FunctionType) else None
            if isinstance(method, FunctionType) and code.co_qualname.startswith(method.__code__.co_qualname + ".<locals>."):
                return tuple(name for name in code.co_freevars if name not in method.__code__.co_freevars)
    return None

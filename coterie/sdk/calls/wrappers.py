"""Finds out what the decorators around a function do with its arguments.

`functools.wraps` shows the parameters of the inner function, even if the wrapper supplies, drops or converts arguments.
So coterie trusts these parameters only if the source of each wrapper shows that it passes its arguments on unchanged.
"""

from __future__ import annotations

import ast
import functools
import inspect
import sys
import textwrap
from collections.abc import Callable, Iterator
from types import FunctionType, MethodType
from typing import Any, Final, Literal, NamedTuple

MAX_LAYERS: Final = 100  # The search for wrapped functions needs a limit, because a mock has every attribute.

# `Passing` compares the arguments that the inner function gets with the arguments of the call.
Passing = Literal["same", "more", "unknown"]


class Supplied(NamedTuple):
    """The arguments that wrappers add: so many first ones, and these keywords."""

    leading: int = 0
    keywords: frozenset[str] = frozenset()


def layers(function: Any) -> Iterator[Any]:
    """Yield a callable and each one that it stands for, the outermost first."""
    for _ in range(MAX_LAYERS):
        yield function
        if isinstance(function, functools.partial):
            function = function.func
        elif type(function) in (MethodType, staticmethod):
            function = function.__func__
        elif hasattr(function, "__wrapped__"):
            function = function.__wrapped__
        elif isinstance(function, type):
            function = function.__init__  # type: ignore[misc]
        elif type(call := type(function).__call__) is FunctionType:
            function = call
        else:
            return


def innermost(function: object) -> Any:
    """Return the function whose source has the parameters and annotations."""
    return list(layers(function))[-1]


def wrappers(function: object) -> list[Any]:
    """Return the wrappers that decorators have put around a function."""
    transparent = (MethodType, staticmethod, functools.partial)
    return [each for each in layers(function) if type(each) not in transparent and hasattr(each, "__wrapped__")]


def passing(function: Callable[..., object]) -> Passing:
    """Return how the wrappers of a function, if it has any, pass on a call."""
    found = {_read(each)[0] for each in wrappers(function)}
    return "more" if "more" in found else "unknown" if "unknown" in found else "same"


def supplied(function: Callable[..., object]) -> Supplied | None:
    """Return what the wrappers of a function add to a call, if their source shows it."""
    total = Supplied()
    for _, added in map(_read, wrappers(function)):
        if added is None:
            return None
        total = Supplied(total.leading + added.leading, total.keywords | added.keywords)
    return total


def _read(wrapper: object) -> tuple[Passing, Supplied | None]:
    proxy = type(wrapper) is not FunctionType  # A proxy would pass an `isinstance` check.
    if proxy:
        # The wrapper function of a wrapt proxy takes `(wrapped, instance, args, kwargs)`.
        wrapper = getattr(wrapper, "_self_wrapper", None)
    if type(wrapper) is not FunctionType:
        return "unknown", None
    if any(
        getattr(each, "new", None) is getattr(sys.modules.get("unittest.mock"), "DEFAULT", ...)
        for each in vars(wrapper).get("patchings", ())
    ):
        return "more", None  # `mock.patch` passes the mock that it creates.
    try:
        definition = ast.parse(textwrap.dedent(inspect.getsource(wrapper.__code__))).body[0]
        cells = zip(wrapper.__code__.co_freevars, wrapper.__closure__ or (), strict=True)
        inner = {name for name, cell in cells if cell.cell_contents is vars(wrapper).get("__wrapped__")}
    except OSError, SyntaxError, ValueError, IndexError:  # The wrapper has no source, or is a lambda within a longer statement.
        return "unknown", None
    if not isinstance(definition, (ast.FunctionDef, ast.AsyncFunctionDef)):
        return "unknown", None
    own, nodes = definition.args, [node for statement in definition.body for node in ast.walk(statement)]
    if proxy and len(own.args) == 4:
        inner, args, kwargs = {own.args[0].arg}, own.args[2].arg, own.args[3].arg
    elif own.vararg is None or own.kwarg is None or own.posonlyargs or own.args or own.kwonlyargs:
        return "unknown", None
    else:
        args, kwargs = own.vararg.arg, own.kwarg.arg
    calls = [node for node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func) in inner]
    passed = [[ast.unparse(each) for each in (*call.args, *call.keywords)] for call in calls]
    stores = [ast.unparse(node.value) for node in nodes if isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store)]
    methods = {ast.unparse(node) for node in nodes if isinstance(node, ast.Attribute)}
    if any(len(each) > 2 for each in passed) or kwargs in stores or methods & {f"{kwargs}.setdefault", f"{kwargs}.update"}:
        return "more", _added(calls, nodes, args, kwargs)
    uses = sum(isinstance(node, ast.Name) and node.id in (args, kwargs) for node in nodes)
    if passed and all(each == [f"*{args}", f"**{kwargs}"] for each in passed) and uses == 2 * len(passed):
        return "same", Supplied()
    return "unknown", None


def _added(calls: list[ast.Call], nodes: list[ast.AST], args: str, kwargs: str) -> Supplied | None:
    """Return what a wrapper adds, if it passes its own arguments on behind that."""
    leading = {len(call.args) - 1 for call in calls}
    if len(leading) != 1 or any(
        isinstance(node, ast.Name) and node.id in (args, kwargs) and isinstance(node.ctx, ast.Store) for node in nodes
    ):
        return None
    for call in calls:
        unpacked = [ast.unparse(each) for each in (*call.args, *call.keywords) if ast.unparse(each).startswith("*")]
        if unpacked != [f"*{args}", f"**{kwargs}"] or not isinstance(call.args[-1], ast.Starred):
            return None
    keys: list[ast.expr] = []
    for node in nodes:
        if isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == kwargs:
            keys.append(node.slice)
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in (f"{kwargs}.setdefault", f"{kwargs}.update"):
            keys += [*node.args[:1], *(ast.Constant(each.arg) for each in node.keywords)]
    names = [key.value for key in keys if isinstance(key, ast.Constant) and isinstance(key.value, str)]
    if len(names) < len(keys):
        return None
    return Supplied(leading.pop(), frozenset({*names, *(each.arg for call in calls for each in call.keywords if each.arg)}))

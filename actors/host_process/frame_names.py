"""Warns if a library lacks a name by which coterie recognizes its stack frames.

A search of the stack can't tell a renamed function from one that isn't running. So each module that searches checks its names first.
"""

from __future__ import annotations

import functools
import importlib
import importlib.util
import inspect
import logging
import operator
import sys
from types import CodeType
from typing import Final

LOG: Final = logging.getLogger("coterie.process")  # This logger is not a `Log`, whose thread can't start during a fork or an exit.


@functools.cache
def expect(module: str, function: str, consequence: str, uses: str = "", named: str = "") -> None:
    """Import a module, and warn once if its function is not as expected.

    Args:
        function: Its qualified name, such as `Connection.ensure.<locals>._ensured`.
        consequence: The effect on the application if its frames go unnoticed.
        uses: The variables and attributes that it must use, with spaces between them. `a|b` asks for either.
        named: The name of its frames, if `function` ends with another one.
    """
    try:
        code = _code_of(module, function)
    except (AttributeError, ImportError, LookupError, ValueError) as error:
        _warn(f"{module}.{function}", str(error), consequence)
        return
    if code is None:
        return
    used = {*code.co_varnames, *code.co_cellvars, *code.co_freevars, *code.co_names}
    if code.co_name != (named or function.rpartition(".")[2]):
        _warn(f"{module}.{function}", f"its name is {code.co_name}", consequence)
    elif missing := [names for names in uses.split() if used.isdisjoint(names.split("|"))]:
        _warn(f"{module}.{function}", f"it doesn't use {', '.join(missing)}", consequence)


def _code_of(module: str, function: str) -> CodeType | None:
    """Return a function's code, or None if another package's wrapper hides it."""
    outer, _, inner = function.partition(".<locals>.")
    found = inspect.unwrap(operator.attrgetter(outer)(importlib.import_module(module)))
    home = str(getattr(found, "__globals__", {}).get("__name__"))
    if home.partition(".")[0] != module.partition(".")[0]:  # Monitoring agents wrap these functions, and still call them.
        return None
    if home != module:
        raise LookupError(f"it is in {home}")
    code: CodeType = found.__code__
    if not inner:
        return code
    for constant in code.co_consts:
        if isinstance(constant, CodeType) and constant.co_name == inner:
            return constant
    raise LookupError(f"{outer} doesn't define it")


def expect_module(module: str) -> None:
    """Warn once if an imported package lacks a module. Imports nothing."""
    if module not in sys.modules and hasattr(sys.modules.get(module.rpartition(".")[0]), "__path__"):
        _find(module)


@functools.cache
def _find(module: str) -> None:
    if importlib.util.find_spec(module) is None:
        _warn(module, "there is no such module", "coterie may take a server or a test for a script")


def _warn(name: str, cause: str, consequence: str) -> None:
    LOG.warning("can't recognize calls from %s (%s), so %s; upgrade coterie, or use an earlier version of that", name, cause, consequence)

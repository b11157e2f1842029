"""Finds out how a child gets a function or a cluster object: by which import.

It only looks at the call stack and at the main program's source, so it can refuse a function before any child has started.
"""

from __future__ import annotations

import collections
import functools
import sys
from pathlib import Path
from types import FrameType
from typing import Final, NamedTuple

from coterie.sdk.link.child_role import Identity

MAIN: Final = "__main__"
MAIN_IN_CHILD: Final = "__mp_main__"  # `multiprocessing` uses the same name, so programs already expect it.
GUARD: Final = '`if __name__ == "__main__":`'


_created: Final[collections.Counter[tuple[str, str, int]]] = collections.Counter()


class Origin(NamedTuple):
    """The call that has created or registered something."""

    file: str = ""  # `file` and `line` locate the call in the application.
    line: int = 0
    module: str = ""  # This module was being imported or run during the call.
    statement: int = 0  # This line was running at the top level of `module`.
    direct: bool = False  # This is true if the call itself is at the top level of `module`.

    @classmethod
    def here(cls) -> Origin:
        """Return the origin of the application's current call to coterie."""
        frame: FrameType | None = sys._getframe(1)
        while frame is not None and not _is_top_level(frame) and str(frame.f_globals.get("__name__")).startswith("coterie."):
            frame = frame.f_back
        if (caller := frame) is None:
            return cls()
        while frame is not None and not _is_top_level(frame):
            frame = frame.f_back
        module, statement = (str(frame.f_globals.get("__name__", "")), frame.f_lineno or 0) if frame is not None else ("", 0)
        return cls(caller.f_code.co_filename, caller.f_lineno or 0, module, statement, frame is caller)

    def is_repeated(self) -> bool:
        """Return whether a child repeats the call when it imports `module`."""
        return not import_problem(self.module, self.statement)


def _is_top_level(frame: FrameType) -> bool:
    return frame.f_code.co_name == "<module>"


class Origins:
    """The origins of a new cluster object, and of its functions."""

    def __init__(self) -> None:
        self.own = own = Origin.here()
        # Only the file's name counts, because a child may spell the directory differently.
        place = real_name(own.module), Path(own.file).name, own.line
        _created[place] += 1
        self.identity: Identity = (*place, _created[place])  # A child's copy of the cluster object has the same identity.
        self._functions: dict[int, tuple[object, Origin]] = {}  # The key is the function's `id`, because a callable may be unhashable.

    def note(self, function: object) -> None:
        """Remember where the application registers a function."""
        self._functions.setdefault(id(function), (function, Origin.here()))

    def of(self, function: object) -> Origin:
        return self._functions.get(id(function), (None, Origin()))[1]


def real_name(module: str) -> str:
    """Return the name of a module in `sys.modules`, where the main one may have two."""
    return MAIN if module == MAIN_IN_CHILD else module


def import_problem(module: str, line: int = 0) -> str:
    """Return why a child's import of a module would not run this line, or ""."""
    loaded = sys.modules.get(module)
    file = getattr(loaded, "__file__", None)
    if real_name(module) != MAIN:
        return "" if file or getattr(loaded, "__spec__", None) else f"its module {module!r} has no file; move it to a module that has one"
    if not file or (guarded := _guarded_lines(file)) is None:
        return "the main program has no file, as in a shell or a notebook; move it to a module"
    if any(line in lines for lines in guarded):
        return f"it is defined under {GUARD}; move it above that line"
    if not guarded:
        return f"the child would run all of {Path(file).name} again; put the script's work under {GUARD}"
    return ""


@functools.cache
def _guarded_lines(file: str) -> list[range] | None:
    """Return the blocks of a script that run only in the main program."""
    import ast

    try:
        tree = ast.parse(Path(file).read_bytes())
    except OSError, SyntaxError, ValueError:
        return None
    blocks = []
    for node in ast.walk(tree):
        if isinstance(node, ast.If) and "__name__" in (test := ast.unparse(node.test)) and repr(MAIN) in test:
            skipped = MAIN_IN_CHILD not in test and " or " not in test and "!=" not in test and "not " not in test
            blocks.append(range(node.lineno, (node.body[-1].end_lineno or 0) + 1) if skipped else range(0))
    return blocks


def by_name(function: object) -> tuple[str, str]:
    """Return the module and the qualified name of a function."""
    return real_name(str(getattr(function, "__module__", ""))), str(getattr(function, "__qualname__", ""))


def find(module: str, name: str) -> object:
    """Return the function with a qualified name in an imported module, or None."""
    found: object = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, part, None)
    return getattr(found, "defined", found)  # The name may refer to a `Task`, which keeps its function in `defined`.


def name_problem(function: object) -> str:
    """Return why a child can't find a function by its name, or ""."""
    module, name = by_name(function)
    if "<lambda>" in name:
        return "it is a lambda; define it with def at the top level of a module"
    if "<locals>" in name:
        return "it is defined inside another function; move it to the top level of its module"
    if find(module, name) != function:
        return "it is not known under its own name; define it with def at the top level of a module"
    return import_problem(module, getattr(getattr(function, "__code__", None), "co_firstlineno", 0))

"""Runs a program, and prints what it has changed outside coterie.

    python process_changes.py modules program.py    # writes the names of the foreign modules that it loads
    python process_changes.py changes program.py    # imports those, and compares them before and after the program

It compares the functions and classes of each module, the members of those classes, their tables, and the interpreter's settings.
"""

from __future__ import annotations

import atexit
import contextlib
import faulthandler
import functools
import gc
import importlib
import importlib.metadata
import json
import logging
import os
import resource
import runpy
import signal
import socket
import sys
import threading
import types
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

MODULES = Path("modules.json")
ABSENT = object()


def is_ours(module: object) -> bool:
    return str(module).startswith(("coterie", "_coterie"))


def is_code(value: object) -> bool:
    return callable(value) or type(value) in (property, classmethod, functools.cached_property)


def leads_to_us(value: Any) -> bool:
    """Return whether an entry of a table is a function, an object or a path of coterie."""
    kind = type(value)  # `isinstance` would evaluate lazy objects
    if kind is str:
        return value.startswith("coterie.")
    if kind is tuple:
        return any(map(leads_to_us, value))
    if kind is weakref.ref:
        return leads_to_us(value())
    if kind is functools.partial:
        return leads_to_us(value.func)
    return is_ours(value.__globals__.get("__name__") if kind is types.FunctionType else kind.__module__)


def members(modules: list[str]) -> Iterator[tuple[str, Any]]:
    for module in modules:
        for name, value in tuple(getattr(sys.modules.get(module), "__dict__", {}).items()):
            yield f"{module}.{name}", value
            if issubclass(type(value), type) and (value.__module__, value.__name__) == (module, name):
                yield from ((f"{module}.{name}.{member}", each) for member, each in tuple(vars(value).items()))


def entries(value: Any) -> list[object]:
    if type(value).__name__ == "Signal":
        return list(getattr(value, "receivers", ()))
    if type(value) is dict:
        return list(value.values())
    return list(value) if type(value) in (list, set) else []


def settings() -> dict[str, object]:
    return {
        **{f"os.environ[{name}]": value for name, value in os.environ.items()},
        **{f"signal.{each.name}": signal.getsignal(each) for each in signal.Signals},
        "faulthandler": faulthandler.is_enabled(),
        "gc": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count()),
        "logging.root": (logging.root.level, *logging.root.handlers),
        "resource.RLIMIT_NOFILE": resource.getrlimit(resource.RLIMIT_NOFILE),
        "socket.setdefaulttimeout": socket.getdefaulttimeout(),
        "sys.path": tuple(sys.path),
        "sys.setswitchinterval": sys.getswitchinterval(),
        "sys.settrace": (sys.gettrace(), sys.getprofile(), threading.gettrace(), threading.getprofile()),
    }


def record_calls(owner: Any, name: str, changes: set[str]) -> None:
    """Note coterie's calls of a function whose effect Python doesn't show."""
    original = getattr(owner, name)

    def recording(*args: Any, **kwargs: Any) -> Any:
        if is_ours(sys._getframe(1).f_globals["__name__"]):
            changes.add(f"{owner.__name__}.{name}")
        return original(*args, **kwargs)

    setattr(owner, name, recording)


def import_without_us(modules: list[str]) -> None:
    with mock.patch("importlib.metadata.entry_points", return_value=importlib.metadata.EntryPoints()):
        for module in modules:
            with contextlib.suppress(Exception):  # it needs Django's settings, for example
                importlib.import_module(module)
    assert not any(map(is_ours, sys.modules))


def changes_by(program: str) -> set[str]:
    modules = json.loads(MODULES.read_text())
    import_without_us(modules)
    changes: set[str] = set()
    for owner, name in ((atexit, "register"), (os, "register_at_fork"), (sys, "addaudithook")):
        record_calls(owner, name, changes)
    before = dict(members(modules))
    settings_before = settings()
    if "kombu.serialization" in modules:  # as its import would have done
        for entry_point in importlib.metadata.entry_points(group="kombu.serializers"):
            entry_point.load()
    runpy.run_path(program, run_name="__main__")
    after = dict(members(modules))
    tables: dict[int, str] = {}
    for name in sorted(before | after, key=lambda name: (".signals." not in name, len(name), name)):  # a table may have several names
        old = before.get(name, ABSENT)
        new = after.get(name, ABSENT)
        if old is not new and (is_code(old) or leads_to_us(new)):
            changes.add(name)
        if any(map(leads_to_us, entries(new))) and not name.endswith("ActorRegistry._actor_refs"):  # pykka lists all running actors
            tables.setdefault(id(new), name)
    return changes | {*tables.values()} | {name for name, _ in settings().items() ^ settings_before.items()}


if __name__ == "__main__":
    if sys.argv[1] == "modules":
        runpy.run_path(sys.argv[2], run_name="__main__")
        MODULES.write_text(json.dumps([name for name in tuple(sys.modules) if not is_ours(name) and "main__" not in name]))
    else:
        print(*sorted(changes_by(sys.argv[2])))

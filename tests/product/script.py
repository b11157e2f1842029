"""Runs a script like `python -c`, in a process that has already imported the client's side of coterie.

A test of the imports, or of the start of a program, must use `subprocess` instead.
"""

from __future__ import annotations

import importlib
import os
import sys
import types

import coterie

for name in coterie.__all__:
    getattr(coterie, name)
for name in ("coterie.actors.process.client", "coterie.cli", "coterie.cli.tables"):
    importlib.import_module(name)


def main() -> None:
    directory, source, *arguments = sys.argv[1:]
    os.chdir(directory)
    sys.argv[:] = ["-c", *arguments]
    module = sys.modules["__main__"] = types.ModuleType("__main__")
    exec(source, vars(module))

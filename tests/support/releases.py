"""Checkouts of earlier releases."""

from __future__ import annotations

import io
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.support.processes.nodes import Node

FIRST = "45ca5a3"  # the earliest version that works with the current one. Its node runs in a thread
RELEASED = "b4580e9"  # version 0.1.0, the first with maps, locks and jobs
WITH_TASKS = "3150772"  # version 0.2.0, the first with tasks


def checkout(commit: str, root: Path) -> Path:
    """Write the files of an earlier version to `root`, and return it.

    Their layout keeps Python from importing the installed package instead.
    """
    archive = subprocess.run(["git", "archive", commit], cwd=Node.source, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this takes a git clone that has commit {commit}: {archive.stderr.decode().strip()}")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extractall(root, filter="data")
    for part in ("actors", "proto", "transport"):
        (root / "coterie" / part).unlink(missing_ok=True)
        (root / part).rename(root / "coterie" / part)
    where = "import importlib.util; print(importlib.util.find_spec('coterie.actors.errors').origin)"
    found = subprocess.run([sys.executable, "-c", where], cwd=root, capture_output=True, text=True, check=True).stdout
    assert found.startswith(str(root)), found
    return root

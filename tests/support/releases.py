"""Checkouts of earlier releases."""

from __future__ import annotations

import io
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.support.processes.nodes import Node

# The commit of each release. Add the latest release when the work on the next version begins.
COMMITS = {
    "0.2.0": "3150772",
    "0.3.0": "0cf8f4b3",
    "0.4.0": "d521e642",
    "0.5.0": "14081bf0",
    "0.6.0": "852ee6f4",
    "0.7.0": "838e38c6",
    "0.8.0": "1fee51b4",
    "0.9.0": "f6d49fc6",
    "0.10.0": "b4cfc48b",
    "0.11.0": "56274b98",
}
# The only release with which this version must share a running cluster. CI tests the upgrade from it.
PREVIOUS = list(COMMITS)[-1]
# An editable installation would supply each package that an earlier version lacks, such as `coterie.sdk`.
_ALONE = """
import sys as _sys
_sys.meta_path[:] = [each for each in _sys.meta_path if not getattr(each, "__module__", "").startswith("__editable___coterie")]
"""


def checkout(commit: str, root: Path) -> Path:
    """Write the files of an earlier version to `root`, and return it.

    Their layout keeps Python from importing the installed package instead.
    """
    archive = subprocess.run(["git", "archive", commit], cwd=Node.source, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this takes a git clone that has commit {commit}: {archive.stderr.decode().strip()}")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extractall(root)
    for part in ("actors", "proto", "transport"):
        (root / "coterie" / part).unlink(missing_ok=True)
        (root / part).rename(root / "coterie" / part)
    with (root / "coterie" / "__init__.py").open("a") as package:
        package.write(_ALONE)
    where = "import importlib.util as u; print((u.find_spec('coterie.sdk') or u.find_spec('coterie.actors.errors')).origin)"
    found = subprocess.run([sys.executable, "-c", where], cwd=root, capture_output=True, text=True, check=True).stdout
    assert found.startswith(str(root)), found
    return root

"""Opens the data directories and backups in tests/data."""

from __future__ import annotations

import shutil
import struct
import sys
from pathlib import Path

import pytest

from coterie import Cluster
from tests.support.ports import free_address
from tests.support.processes.json_answers import answer
from tools.make_data_dir_tasks import ANYWHERE

SOURCES = ("data directory", "backup")


def cluster_from(files: Path, source: str, directory: Path) -> Cluster:
    """Copy or restore the node n1, check its files, and return a cluster that has yet to start."""
    address = free_address()
    if source in ("backup", "archive"):
        copy = str(files / "n1.backup") if source == "backup" else (files / "archive").as_uri()
        answer("restore", copy, str(directory), "--id", "n1", "--raft-addr", address)
    elif sys.byteorder != "little" or struct.calcsize("P") != 8:
        pytest.skip("the LMDB files need a little-endian 64-bit machine")
    else:
        shutil.copytree(files / "n1", directory)
    assert answer("check", str(directory))["sound"]
    return Cluster(node_id="n1", data_dir=str(directory), request_timeout=30.0, **ANYWHERE | {"raft_addr": address})

"""Files have the format of LMDB 0.9, whichever engine py-lmdb prefers."""

from __future__ import annotations

import errno
import os
import struct
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import lmdb
import pytest

from coterie.actors.disk.lmdb_env import LmdbEnvironment
from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.errors import DiskFull, StorageError
from coterie.actors.raft.lmdb_log import LmdbLog

ME = Identity("n1", "a" * 32)


def data_format(directory: Path) -> int:
    head = (directory / "data.mdb").read_bytes()[:64]
    magic = head.index(struct.pack("=I", 0xBEEFC0DE))
    version: int = struct.unpack_from("=I", head, magic + 4)[0]
    return version


def test_new_files_have_data_format_1_whatever_the_environment_variable_says(tmp_path: Path) -> None:
    program = (
        "import sys; from pathlib import Path; from coterie.actors.disk.lmdb_format import Identity; from coterie.actors.raft.lmdb_log import LmdbLog\n"
        "LmdbLog.open(Path(sys.argv[1]), Identity('n1', 'a' * 32)).close()\n"
    )
    environment = {**os.environ, "LMDB_DEFAULT_LIB_VERSION": "1"}
    subprocess.run([sys.executable, "-c", program, str(tmp_path / "raft")], env=environment, check=True)
    assert data_format(tmp_path / "raft") == 1
    LmdbLog.open(tmp_path / "raft", ME).close()


def test_file_of_the_newer_engine_is_refused(tmp_path: Path) -> None:
    try:
        lmdb.open(str(tmp_path / "raft"), lib_version=1).close()
    except lmdb.Error:
        pytest.skip("this build of py-lmdb lacks the newer engine")
    with pytest.raises(StorageError, match=r"cannot be opened.*\. To repair it, start the node again"):
        LmdbLog.open(tmp_path / "raft", ME)


@pytest.mark.parametrize("recovers", [True, False])
def test_a_short_write_is_no_failure_if_a_full_disk_is_freed_just_after_it(tmp_path, monkeypatch, recovers):
    def short_write(transaction):
        raise lmdb.Error(f"mdb_txn_commit: {os.strerror(errno.EIO)}")

    with closing(LmdbEnvironment.open(tmp_path / "raft", LmdbLog.layout, ME)) as environment:
        environment.survive_full_disk()
        with monkeypatch.context() as full, pytest.raises(DiskFull):
            full.setattr(os, "statvfs", lambda path: SimpleNamespace(f_bavail=0, f_frsize=4096, f_blocks=1 << 30))
            environment.write(short_write)
        environment.write(lambda transaction: None)  # a small write may still fit
        with pytest.raises(DiskFull):
            environment.write(short_write)
        if recovers:
            assert environment.write(lambda transaction: "written") == "written"
        with pytest.raises(StorageError, match="writing failed"):  # with free space, it means a broken disk
            environment.write(short_write)


def test_a_short_write_is_no_failure_if_the_other_store_has_just_released_its_space(tmp_path, monkeypatch):
    def short_write(transaction):
        raise lmdb.Error(f"mdb_txn_commit: {os.strerror(errno.EIO)}")

    with closing(LmdbEnvironment.open(tmp_path / "raft", LmdbLog.layout, ME)) as environment:
        environment.survive_full_disk()
        monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_bavail=1000, f_blocks=100_000, f_frsize=4096))
        for _ in range(2):
            assert environment.write(lambda transaction: "written") == "written"
            for _ in range(3):
                with pytest.raises(DiskFull):
                    environment.write(short_write)
        with pytest.raises(StorageError, match="Input/output error"):  # A broken disk keeps failing.
            environment.write(short_write)


def test_only_the_owner_can_read_the_files(tmp_path: Path) -> None:
    LmdbLog.open(tmp_path / "raft", ME).close()
    assert (tmp_path / "raft").stat().st_mode & 0o777 == 0o700
    assert (tmp_path / "raft" / "data.mdb").stat().st_mode & 0o777 == 0o600


def test_closed_log_raises_an_error(tmp_path: Path) -> None:
    log = LmdbLog.open(tmp_path / "raft", ME)
    log.close()
    log.close()
    with pytest.raises(StorageError, match="closed"):
        log.configuration()
    with pytest.raises(StorageError, match="closed"):
        log.append([], truncate_from=None, hard_state=log.hard_state())

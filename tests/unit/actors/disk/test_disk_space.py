"""Rows fill their pages, and the tools work with little disk or address space."""

import errno
import itertools
import os
import shutil
import struct
import subprocess
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

from coterie.actors.buffer.contract import BufferWrite, NewState, StateHead
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.data_dir import read_node
from coterie.actors.disk.lmdb_format import DATA_FILE, Damaged, Identity
from coterie.actors.disk.os_errors import Inaccessible
from coterie.actors.errors import StorageError
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.node.maintenance.check import inspect
from coterie.node.maintenance.compact import compact, finish_interrupted
from coterie.proto.command import STATE_TOPIC
from tests.support.cores.stored import fingerprints, make

PAGE = os.sysconf("SC_PAGE_SIZE")


@pytest.mark.parametrize("per_page", [2, 3, 4])
def test_rows_with_rising_keys_fill_their_pages(tmp_path, per_page):
    rows = [(b"m%05d" % n, os.urandom(PAGE // per_page - 100)) for n in range(100 * per_page)]
    with closing(LmdbBuffer.open(tmp_path, Identity("n1", "i"))) as buffer, closing(buffer.new_storage()) as storage:
        buffer.write(BufferWrite(states={STATE_TOPIC: NewState(StateHead(1, 1, 1, 1), [b"x"], storage, rows)}))
        with buffer.frozen() as frozen:
            assert list(frozen.rows.rows) == rows
            assert frozen.rows.size <= 103 * PAGE


@pytest.mark.parametrize("later_rows", [0, 3, 12])
def test_small_rows_fill_their_pages_although_another_table_follows(tmp_path, later_rows):
    rows = [(b"v" + n.to_bytes(8), os.urandom(PAGE // 16 - 40)) for n in range(16 * 300)]
    later = [(b"x" + n.to_bytes(8), bytes(80)) for n in range(later_rows)]
    commits = [rows[:100] + later, rows[100:2000], rows[2000:]]
    with closing(LmdbBuffer.open(tmp_path, Identity("n1", "i"))) as buffer, closing(buffer.new_storage()) as storage:
        for index, changes in enumerate(commits, 1):
            buffer.write(BufferWrite(states={STATE_TOPIC: NewState(StateHead(index, 1, 1, 1), [b"x"], storage, changes)}))
        with buffer.frozen() as frozen:
            assert list(frozen.rows.rows) == rows + later
            assert frozen.rows.size <= 325 * PAGE


@pytest.fixture
def scratch(tmp_path, monkeypatch):
    """The only directory with free space."""
    path = tmp_path / "scratch"
    path.mkdir()
    monkeypatch.setattr(shutil, "disk_usage", lambda asked: SimpleNamespace(total=1 << 30, free=1 << 30 if asked == path else 0))
    return path


def test_a_full_disk_is_compacted_through_a_scratch_directory(tmp_path, scratch):
    node = make(tmp_path / "n1")
    file = node / "buffer" / DATA_FILE
    file.chmod(0o640)
    before = inspect(node)
    with pytest.raises(StorageError, match="on another disk with --scratch-dir"):
        compact(node, None)
    with pytest.raises(StorageError, match="--scratch-dir with more room"):
        compact(node, None, tmp_path)
    assert [each.after < each.before for each in compact(node, None, scratch)] == [True, True]
    assert (inspect(node), file.stat().st_mode & 0o777, list(scratch.iterdir())) == (before, 0o640, [])


@pytest.mark.parametrize("step", range(12))
def test_compacting_may_be_interrupted_at_each_sync(tmp_path, scratch, monkeypatch, step):
    node = make(tmp_path / "n1")
    before = inspect(node)
    syncs = itertools.count()

    def sync(_):
        if next(syncs) == step:
            raise SystemExit

    monkeypatch.setattr("coterie.node.maintenance.compact.flush", sync)
    monkeypatch.setattr("coterie.node.maintenance.compact.sync_directory", sync)
    with pytest.raises(SystemExit):
        compact(node, None, scratch)
    finish_interrupted(node, None, scratch)
    assert inspect(node) == before


def test_a_half_written_file_is_never_opened_and_only_its_own_copy_completes_it(tmp_path, scratch, monkeypatch):
    node = make(tmp_path / "n1")
    before = inspect(node)

    def copy_a_part(source, out):
        out.write(source.read(3 * PAGE))
        raise OSError(errno.EIO, "the disk failed")

    with monkeypatch.context() as patch, pytest.raises(StorageError, match="which has the data"):
        patch.setattr(shutil, "copyfileobj", copy_a_part)
        compact(node, None, scratch)
    files = fingerprints(node)
    for use in (lambda: inspect(node), lambda: LmdbLog.open(node / "raft", before.identity), lambda: compact(node, None)):
        with pytest.raises(Inaccessible, match="again with the same --scratch-dir"):
            use()
    with pytest.raises(StorageError, match="of the interrupted command"):
        finish_interrupted(node, None, tmp_path)
    (copy,) = scratch.iterdir()
    content = copy.read_bytes()
    copy.write_bytes(content[:-PAGE])
    with pytest.raises(StorageError, match="has changed"):
        finish_interrupted(node, None, scratch)
    assert fingerprints(node) == files
    copy.write_bytes(content)
    finish_interrupted(node, None, scratch)
    assert inspect(node) == before


LIMITED = """
import resource, sys
from pathlib import Path
from coterie.actors.disk.lmdb_env import LmdbEnvironment
from coterie.actors.disk.lmdb_format import META, Identity, Layout
from coterie.actors.disk.os_errors import Inaccessible
from coterie.node.maintenance.check import inspect

def leave(mib):
    used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (used + (mib << 20), resource.RLIM_INFINITY))

def open_new(name):
    return LmdbEnvironment.open(node.with_name(name), Layout("test", 1, (), False, ""), Identity("n1", "i"), 16 << 20)

node = Path(sys.argv[1])
leave(400)
print(inspect(node).damage)
opened = open_new("opened")
opened.survive_full_disk()
large = bytes(17 << 20)
leave(8)
for use in (lambda: inspect(node), lambda: open_new("other"), lambda: opened.write(lambda txn: txn.put(b"k", large))):
    try:
        use()
    except Inaccessible as error:
        print("ulimit -v" in str(error))
with opened.read() as txn:
    print(opened.full, txn.stat(opened.database(META))["entries"])
"""


@pytest.mark.ci
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_a_limit_of_the_address_space_is_neither_damage_nor_a_full_disk(tmp_path):
    done = subprocess.run([sys.executable, "-c", LIMITED, make(tmp_path / "n1")], capture_output=True, text=True, check=False)
    assert done.stdout.splitlines() == ["0", "True", "True", "True", "False 3"], done.stderr


def test_impossible_sizes_in_the_meta_pages_are_not_blamed_on_the_address_space(tmp_path):
    node = make(tmp_path / "n1")

    def overwrite(offset, number):
        with (node / "buffer" / DATA_FILE).open("r+b") as file:
            for page in (0, PAGE):
                os.pwrite(file.fileno(), struct.pack("N", number), page + offset)

    overwrite(32, 1 << 60)  # the size of the map, which nobody needs
    assert inspect(node).damage == 0
    overwrite(136, 1 << 48)  # the last page
    with pytest.raises(Damaged, match="its meta page says"):
        LmdbBuffer.open(node / "buffer", read_node(node)[0])

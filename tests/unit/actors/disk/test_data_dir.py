"""The data directory: identity, lock, ownership and permissions."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from coterie.actors.buffer.contract import BufferWrite
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.data_dir import DataDir, new_node_directory
from coterie.actors.errors import StorageError


def test_new_directory_gets_an_identity_and_keeps_it(tmp_path: Path) -> None:
    first = DataDir.open(tmp_path / "var" / "n1", "n1")
    assert (first.path.stat().st_mode & 0o777, first.identity.node_id) == (0o700, "n1")
    assert (first.path / "LOCK").read_text() == f"{os.getpid()}\n"
    first.close()
    again = DataDir.open(tmp_path / "var" / "n1", "n1")
    assert (again.identity, again.created) == (first.identity, first.created)
    again.close()
    other = DataDir.open(tmp_path / "n2", "n1")
    assert other.identity.incarnation_id != first.identity.incarnation_id
    other.close()


def test_paths_inside_the_directory(tmp_path: Path) -> None:
    directory = DataDir.open(tmp_path, "n1")
    assert (directory.raft_path, directory.members_path) == (tmp_path / "raft", tmp_path / "members.json")
    assert directory.buffer_path() == tmp_path / "buffer"
    assert directory.buffer_path("/elsewhere") == Path("/elsewhere")
    directory.close()


def test_second_open_is_refused_with_the_process_id_until_the_first_closes(tmp_path: Path) -> None:
    directory = DataDir.open(tmp_path, "n1")
    with pytest.raises(StorageError, match=rf"data_dir=.*in use by process {os.getpid()}\. Stop that process"):
        DataDir.open(tmp_path, "n1")
    directory.close()
    directory.close()
    DataDir.open(tmp_path, "n1").close()


HOLDER = """
import os, signal, sys
from coterie.actors.disk.data_dir import DataDir
directory = DataDir.open(sys.argv[1], "n1")
if sys.argv[2] == "fork" and os.fork() == 0:
    print(os.getpid(), flush=True)
    signal.pause()
if sys.argv[2] == "alone":
    print(0, flush=True)
signal.pause()
"""


@pytest.mark.parametrize("manner", ["alone", "fork"])
def test_lock_is_released_when_its_process_dies_even_with_a_forked_child(tmp_path: Path, manner: str) -> None:
    with subprocess.Popen([sys.executable, "-c", HOLDER, str(tmp_path), manner], stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout is not None
        child = int(holder.stdout.readline())
        try:
            with pytest.raises(StorageError, match=rf"in use by process {holder.pid}\. Stop that process"):
                DataDir.open(tmp_path, "n1")
            holder.send_signal(signal.SIGKILL)
            holder.wait()
            DataDir.open(tmp_path, "n1").close()
        finally:
            holder.kill()
            if child:
                os.kill(child, signal.SIGKILL)


def test_directory_of_another_node_is_refused(tmp_path: Path) -> None:
    DataDir.open(tmp_path, "n1").close()
    with pytest.raises(StorageError, match=r"node_id='n2'.*belongs to node 'n1'\. Start the node as 'n1'"):
        DataDir.open(tmp_path, "n2")
    DataDir.open(tmp_path, "n1").close()


def test_directory_with_other_files_is_refused_and_not_changed(tmp_path: Path) -> None:
    (tmp_path / "holiday.jpg").write_bytes(b"beach")
    with pytest.raises(StorageError, match=r"data_dir=.*holiday.jpg.*nothing was changed\. Name an empty or a new directory"):
        DataDir.open(tmp_path, "n1")
    assert [path.name for path in tmp_path.iterdir()] == ["holiday.jpg"]


def test_a_failed_restore_leaves_the_files_of_the_platform(tmp_path: Path) -> None:
    (tmp_path / ".snapshot" / "hourly").mkdir(parents=True)

    def restore() -> None:
        with new_node_directory(tmp_path, "n1"):
            (tmp_path / "raft").mkdir()
            raise KeyError

    with pytest.raises(KeyError):
        restore()
    assert (tmp_path / ".snapshot" / "hourly").is_dir() and not (tmp_path / "raft").exists()


def test_new_file_system_and_interrupted_creation_count_as_empty(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    (tmp_path / "LOCK").touch()
    (tmp_path / "node.json.tmp").write_text('{"for')
    DataDir.open(tmp_path, "n1").close()
    assert json.loads((tmp_path / "node.json").read_text())["node_id"] == "n1"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('{"format":2}', r"format 2 is newer.*\. Run the newer version"),
        ('{"format":1,"node_id":"n1"', r"node\.json is damaged.*\. Restore node\.json from a backup"),
        ('{"format":1,"node_id":"n1"}', r"node\.json is damaged"),
        ('{"format":"1","node_id":"n1","incarnation_id":"a","created":"x"}', r"node\.json is damaged"),
        ("[]", r"node\.json is damaged"),
        ("\ufffd", r"node\.json is damaged"),
    ],
)
def test_newer_or_damaged_node_json_is_refused_and_the_lock_released(tmp_path: Path, text: str, expected: str) -> None:
    (tmp_path / "node.json").write_text(text, encoding="utf-16" if text == "\ufffd" else "utf-8")
    for _ in range(2):
        with pytest.raises(StorageError, match=expected):
            DataDir.open(tmp_path, "n1")


def test_unknown_keys_in_node_json_are_kept(tmp_path: Path) -> None:
    DataDir.open(tmp_path, "n1").close()
    node = json.loads((tmp_path / "node.json").read_text())
    text = json.dumps({**node, "later": True})
    (tmp_path / "node.json").write_text(text)
    DataDir.open(tmp_path, "n1").close()
    assert (tmp_path / "node.json").read_text() == text


def test_path_of_a_file_or_below_a_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for path in (tmp_path / "file", tmp_path / "file" / "below"):
        with pytest.raises(StorageError, match=r"data_dir=.*is not a directory\. Name an existing or a new directory"):
            DataDir.open(path, "n1")


def test_directory_that_cannot_be_created_is_refused(tmp_path: Path) -> None:
    if not Path("/proc/self").exists():
        pytest.skip("needs /proc, where not even root can make a directory")
    with pytest.raises(StorageError, match=r"data_dir='/proc/n1'.*not writable.*\. Run this as the user of the directory"):
        DataDir.open("/proc/n1", "n1")


def test_read_only_directory_is_refused(tmp_path: Path) -> None:
    if os.geteuid() == 0:
        pytest.skip("permission bits do not stop root")
    tmp_path.chmod(0o500)
    with pytest.raises(StorageError, match=r"not writable.*\. Run this as the user of the directory"):
        DataDir.open(tmp_path, "n1")


def of_another_user(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the directory another user's.

    Only root can change an owner, so other users change their own id.
    """
    if os.geteuid() == 0:
        os.chown(directory, 4242, -1)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: 4242)


def test_directory_of_another_user_is_refused_with_its_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    of_another_user(tmp_path, monkeypatch)
    with pytest.raises(StorageError, match=r"data_dir=.*belongs to user .*\. To fix this, run this as user ") as refused:
        DataDir.open(tmp_path, "n1")
    assert str(refused.value).endswith(
        "run this as user 4242" if os.geteuid() == 0 else f"and you trust its files, run `chown -R 4242 {tmp_path}`"
    )
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("mode", [0o777, 0o1777, 0o702])
def test_world_writable_directory_is_refused_with_the_chmod_command(tmp_path: Path, mode: int) -> None:
    tmp_path.chmod(mode)
    with pytest.raises(
        StorageError, match=r"every user of this machine can write there\. To fix this, run `chmod o-w (?P<path>/\S+)`"
    ) as refused:
        DataDir.open(tmp_path, "n1")
    command = str(refused.value).partition("`")[2].partition("`")[0]
    subprocess.run(command, shell=True, check=True)
    DataDir.open(tmp_path, "n1").close()


def test_group_of_this_process_may_have_write_access(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A volume with an `fsGroup` belongs to root, and the container gets its group."""
    tmp_path.chmod(0o2775)
    group = tmp_path.stat().st_gid
    monkeypatch.setattr(os, "getegid", lambda: group + 1)
    monkeypatch.setattr(os, "getgroups", lambda: [group])
    DataDir.open(tmp_path, "n1").close()
    monkeypatch.setattr(os, "getgroups", list)
    with pytest.raises(StorageError, match=r"the group \d+ can write there.*\. To fix this, run `chmod g-w /"):
        DataDir.open(tmp_path, "n1")


def test_world_writable_root_of_a_volume_is_accepted_with_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Provisioners create it with mode 0777, and a container cannot change that."""
    tmp_path.chmod(0o777)
    monkeypatch.setattr(Path, "is_mount", lambda self: self == tmp_path)
    DataDir.open(tmp_path, "n1").close()
    assert "every user of this machine can write there; accepted" in caplog.text


def test_symbolic_link_is_replaced_instead_of_followed(tmp_path: Path) -> None:
    victim, directory = tmp_path / "victim", tmp_path / "n1"
    victim.write_text("precious")
    directory.mkdir()
    (directory / "node.json.tmp").symlink_to(victim)
    DataDir.open(directory, "n1").close()
    assert victim.read_text() == "precious"
    assert not (directory / "node.json").is_symlink()


def test_buffer_in_another_directory_belongs_to_the_same_node(tmp_path: Path) -> None:
    directory = DataDir.open(tmp_path / "n1", "n1")
    elsewhere = directory.buffer_path(tmp_path / "fast-disk")
    buffer = LmdbBuffer.open(elsewhere, directory.identity)
    buffer.write(BufferWrite(applied=(1, 1)))
    buffer.close()
    directory.close()
    stranger = DataDir.open(tmp_path / "n2", "n2")
    with pytest.raises(StorageError, match=r"node_id 'n1', but this node has 'n2'\. Give each node its own directory"):
        LmdbBuffer.open(elsewhere, stranger.identity)
    stranger.close()

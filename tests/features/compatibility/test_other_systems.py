"""macOS and Windows, as far as Linux can imitate them, and checkouts without links."""

from __future__ import annotations

import errno
import fcntl
import os
import resource
import runpy
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from coterie.actors.disk.flush import flush
from coterie.actors.messages import Publish
from coterie.actors.runtime import LightFuture, run_in_thread
from coterie.node.ipc import launch
from coterie.node.ipc.connection import Connection, DirectConnection
from coterie.testing import LocalCluster
from coterie.transport.connection_limit import raise_file_limit
from coterie.transport.stream import OutStream

ROOT = Path(__file__).parents[3]
PATIENCE = 30
F_FULLFSYNC = 51


class MacSocket(socket.socket):
    """Ignores MSG_DONTWAIT in sends, and takes only short paths."""

    def send(self, data, flags=0):
        return super().send(data, flags & ~socket.MSG_DONTWAIT)

    def sendmsg(self, buffers, ancillary=(), flags=0):
        return super().sendmsg(buffers, ancillary, flags & ~socket.MSG_DONTWAIT)

    def bind(self, path):
        assert len(path) < 104 and not path.startswith("/proc")
        super().bind(path)

    def connect(self, path):
        assert len(path) < 104 and not path.startswith("/proc")
        super().connect(path)


@pytest.fixture
def pair():
    near, far = socket.socketpair()
    with MacSocket(fileno=near.detach()) as near, far:
        near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        yield near, far


def test_a_paused_peer_does_not_block_its_sender_and_later_gets_everything(pair):
    near, far = pair
    stream, parts = OutStream(near, "test"), [bytes([number]) * 50_000 for number in range(10)]
    try:
        assert run_in_thread("sender", lambda: all(map(stream.send, parts))).get(timeout=PATIENCE)
        assert far.recv(500_000, socket.MSG_WAITALL) == b"".join(parts)
    finally:
        stream.close()


def test_a_paused_node_does_not_block_its_service_and_later_gets_the_request(pair):
    near, far = pair
    service = Connection(near, "service", lambda message, reply: None, lambda *_: None)
    node = Connection(far, "node", lambda message, reply: len(message.data), lambda *_: None)
    service.start()
    answer = LightFuture()
    run_in_thread("sender", lambda: service.ask(Publish("t", bytes(900_000)), answer, at_once=True)).get(timeout=PATIENCE)
    node.start()
    assert answer.get(timeout=PATIENCE) == 900_000
    service.close()
    for connection in (service, node):
        connection.wait_closed(PATIENCE)


def test_a_small_socket_buffer_takes_a_whole_direct_request(pair):
    near, far = pair
    node = Connection(far, "node", lambda message, reply: len(message.data), lambda *_: None)
    direct, answer = DirectConnection(near, lambda *_: None), LightFuture()
    node.start()
    assert direct.ask(Publish("t", bytes(60_000)), answer, PATIENCE) and answer.get(timeout=0) == 60_000
    direct.close()
    node.wait_closed(PATIENCE)


@pytest.mark.parametrize("long_tmpdir", [False, True])
def test_a_data_directory_may_have_a_long_path_without_proc(tmp_path, monkeypatch, long_tmpdir):
    directory = tmp_path / ("d" * 120)
    directory.mkdir()
    is_dir = Path.is_dir
    monkeypatch.setattr(Path, "is_dir", lambda path: not str(path).startswith("/proc") and is_dir(path))
    monkeypatch.setattr(socket, "socket", MacSocket)
    if long_tmpdir:
        monkeypatch.setattr(tempfile, "tempdir", str(directory))
    with launch.listen(directory) as listener, launch.connect(directory) as client, listener.accept()[0] as served:
        client.sendall(b"hello")
        assert served.recv(5) == b"hello"
    assert [path.name for path in directory.iterdir()] == ["node.sock"]


@pytest.fixture
def drive(monkeypatch):
    """The files whose drive was flushed. An OSError in the list is raised instead."""
    flushed, usual = [], fcntl.fcntl

    def control(descriptor, command, *more):
        if command != F_FULLFSYNC:
            return usual(descriptor, command, *more)
        if flushed and isinstance(flushed[0], OSError):
            raise flushed[0]
        return flushed.append(os.fstat(descriptor).st_ino)

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    return flushed


def test_the_drive_is_flushed_before_a_publish_is_acknowledged(tmp_path, drive):
    with LocalCluster(1, directory=tmp_path, isolation="thread") as cluster:
        data = Path(cluster.leader.config.data_dir)
        assert {data.stat().st_ino, (data / "node.json").stat().st_ino} <= set(drive)
        drive.clear()
        cluster.leader.publish("t", b"x")
        assert (data / "raft" / "data.mdb").stat().st_ino in drive
    assert (data / "buffer" / "data.mdb").stat().st_ino in drive


def test_a_file_system_without_a_full_flush_gets_fsync_but_a_failed_flush_is_an_error(drive, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", synced.append)
    drive[:] = [OSError(errno.ENOTSUP, "not supported")]
    flush(7)
    drive[:] = [OSError(errno.EIO, "the drive failed")]
    with pytest.raises(OSError, match="the drive failed"):
        flush(8)
    assert synced == [7]


def test_an_unlimited_number_of_files_may_have_a_lower_limit(monkeypatch):
    def set_limit(kind, limits):
        if limits[0] > 10240:
            raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda kind: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    assert raise_file_limit() == 10240


def test_windows_is_pointed_to_wsl(monkeypatch):
    with monkeypatch.context() as windows, pytest.raises(ImportError, match=r"^coterie does not run on Windows.*WSL"):
        windows.setattr(sys, "platform", "win32")
        runpy.run_path(str(ROOT / "coterie" / "__init__.py"))


def test_a_checkout_without_symbolic_links_builds_no_package(tmp_path):
    shutil.copy(ROOT / "setup.py", tmp_path)
    (tmp_path / "coterie").mkdir()
    for name in ("actors", "proto", "transport"):
        (tmp_path / "coterie" / name).write_text(f"../{name}")
    assert "coterie/actors must be a symbolic link" in (done := build(tmp_path)).stderr and done.returncode == 1
    assert not (tmp_path / "build").exists()


def build(directory):
    return subprocess.run([sys.executable, "setup.py", "build"], cwd=directory, capture_output=True, text=True, timeout=100, check=False)

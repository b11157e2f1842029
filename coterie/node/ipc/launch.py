"""Finds the node of a data directory, or starts it in its own process.

The node listens on the socket `node.sock` in its data directory.
While it starts, a lock on the directory keeps other processes from starting it too.
"""

from __future__ import annotations

import contextlib
import contextvars
import fcntl
import math
import os
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import IO, Any, Final

import attrs

from coterie.actors.config import SETTINGS, Config
from coterie.actors.config.fields import WORKER_DEFAULTS
from coterie.actors.disk import reservation
from coterie.actors.disk.crash_file import CrashFile
from coterie.actors.disk.os_errors import storage_errors
from coterie.actors.disk.presence import RunningFile, describe_exit
from coterie.actors.errors import BindFailed, ConfigError, CoterieError, StorageError, Unreachable
from coterie.actors.host_process import forks, green, preloading
from coterie.node.ipc.codec import decode, encode
from coterie.proto.topic_command import StoredSettings
from coterie.transport.logs import Log
from coterie.transport.socket_paths import MAX_SOCKET_PATH, short_temporary_directory

SOCKET: Final = "node.sock"
LOCK_POLL: Final = 0.02  # A caller that polls for the directory's lock tries at this interval, in seconds.
RETRY_PAUSE: Final = 0.05  # After a node has ended, a process waits this many seconds before it tries again.
GUEST_PAUSE: Final = 1.0  # The service has this many seconds to start the next node, before a guest with other settings does.
OUTPUT: Final = "node.log"  # The node's process writes its output to this file once it has started.
# These settings concern only the service's process, not the node.
LOCAL: Final = frozenset(
    {"app_handlers", "on_leader_change", "on_election_start", "on_election_end", "isolation", "switch_interval", "worker", "token_file"}
    | {"in_memory", "trace_keys", *WORKER_DEFAULTS}
)
# Only a setting with its default value needs to be marked as explicit, since any other value shows that.
_DEFAULTS: Final = {field.name: field.default for field in attrs.fields(Config)}
# `ps e` would show the secret and the archive's key.
# The others would be read again, even where a keyword or a flag has replaced an invalid one.
_WITHHELD: Final = frozenset(f"COTERIE_{name.upper()}" for name in ("secret", "archive_key", *WORKER_DEFAULTS))
_PATHS: Final = (
    "data_dir",
    "repl_buffer_dir",
    "file_path",
    "tls_ca",
    "tls_cert",
    "tls_key",
    "auth_file",
    "secret_file",
    "token_file",
    "archive_key_file",
)

# `ps` shows this code, so the node's name comes first. `main` answers on standard output.
# The pipe becomes standard output only just before `main`, because `sitecustomize` and `.pth` files may print there.
# The imports leave almost no garbage, so collections during them would only delay the start.
_MAIN: Final = (
    "{name!a}; import gc, os, sys; sys.path[:] = {path!r}; "
    "gc.disable(); from coterie.node.process.main import main; gc.freeze(); gc.enable(); "
    "sys.stdout.flush(); os.dup2({answer}, 1); os.close({answer}); main()"
)


def node_settings(config: Config) -> dict[str, Any]:
    """Return the settings that concern the node, by name."""
    settings = {name: getattr(config, name) for name in SETTINGS if name not in LOCAL}
    # Only `hosts` and a secret imply settings. Without them, it must not restart the node that a process spells out a default.
    implies = config.hosts or config.has_secret
    # But only an explicit value changes a stored setting, also back to its default.
    relevant = [name for name in config.explicit if implies or name in StoredSettings._fields]
    return settings | {"explicit": tuple(name for name in relevant if settings.get(name, ...) == _DEFAULTS.get(name))}


def with_absolute_paths(config: Config) -> Config:
    """Make all paths absolute, so that a change of working directory has no effect."""
    paths: dict[str, Any] = {name: str(Path(path).absolute()) for name in _PATHS if (path := getattr(config, name))}
    return attrs.evolve(config, **paths)


def connect(directory: Path, patience: float = math.inf) -> socket.socket | None:
    """Connect to the node that serves `directory`. Returns None if there is none.

    Raises:
        StorageError: Another user runs it, and would get this node's secrets.
        Unreachable: Its listen queue has been full for `patience` seconds.
    """
    sock = green.unix_socket()
    try:
        with _short_path(directory) as short:
            if not _connects_within(sock, f"{short}/{SOCKET}", patience):
                raise Unreachable(f"the node of {str(directory)!r} runs, but accepts no connection; restart it")
        if not same_user(sock):
            raise StorageError(f"data_dir={str(directory)!r}: a process of another user serves this directory; run this as that user")
    except FileNotFoundError, ConnectionRefusedError, NotADirectoryError:
        sock.close()
        return None
    except BaseException:
        sock.close()
        raise
    return sock


def _connects_within(sock: socket.socket, path: str, patience: float) -> bool:
    until = time.monotonic() + patience
    sock.setblocking(False)  # A blocking connect could hang, since even closed connections stay in the listen queue of a node that hangs.
    while True:
        with contextlib.suppress(BlockingIOError):
            sock.connect(path)
            sock.setblocking(True)
            return True
        if time.monotonic() >= until:
            return False
        time.sleep(RETRY_PAUSE)


def connect_or_start(config: Config, may_start: bool = True) -> socket.socket:
    """Connect to the node of `config.data_dir`, and start it first if necessary.

    Blocks.

    Raises:
        Unreachable: There is no node, and `may_start` is False or the directory is reserved.
        ConfigError, StorageError, BindFailed: The node can't start.
    """
    directory = Path(config.data_dir)
    try:
        sock = connect(directory)
        if sock is None and may_start:
            sock = _await_reserved(directory, config.request_timeout)
        if sock is None and may_start:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            lock = lock_directory(directory)
            try:
                sock = connect(directory)
                if sock is None:
                    _start(config, lock)
                    sock = connect(directory)
            finally:
                unlock(lock)
    except OSError:
        with storage_errors(directory):
            raise
    if sock is None:
        raise Unreachable(f"data_dir={config.data_dir!r}: no node serves this directory; {OUTPUT} there may have the reason")
    return sock


def _await_reserved(directory: Path, patience: float) -> socket.socket | None:
    """Wait for the next node of `coterie run`. Returns None if none is expected.

    Raises Unreachable after `patience` seconds.
    """
    until = time.monotonic() + patience
    while reservation.holds(directory):
        if (sock := connect(directory)) is not None:
            return sock
        if time.monotonic() >= until:
            raise Unreachable(
                f"data_dir={str(directory)!r}: the node of `coterie run` has ended; start it again. "
                f"A new process starts its own node only a minute later, or after you delete the file {reservation.FILE!r} there"
            )
        time.sleep(RETRY_PAUSE)
    return None


class Launcher:
    """Connects one process to the node of its data directory, again and again.

    Attributes:
        may_start: False if something else starts the node.
        working: The settings of the latest node, if they differ from those of this process.
        requested: Whether an operator has restarted the latest node.
    """

    def __init__(self, config: Config, may_start: bool) -> None:
        self._config, self.may_start, self.requested = config, may_start, False
        self.working: dict[str, Any] | None = None

    def connect(self) -> tuple[socket.socket, str]:
        """Connect to the node, or start it, if need be with the last node's settings.

        Returns:
            The socket, and why no node started with the settings of this process, or "".
        """
        if self.working is not None and self.may_start and not self._config.worker:
            until = time.monotonic() + GUEST_PAUSE
            while time.monotonic() < until:
                with contextlib.suppress(Unreachable):
                    return connect_or_start(self._config, may_start=False), ""
                time.sleep(RETRY_PAUSE)
            # The old settings apply unless an operator has asked for the restart. That is meant to apply new ones, even if the service has
            # only guests.
            if not self.requested:
                return connect_or_start(self._with_settings(self.working)), ""
        try:
            return connect_or_start(self._config, self.may_start), ""
        except (ConfigError, BindFailed, StorageError) as error:
            if self.working is not None:
                with contextlib.suppress(CoterieError):  # If the working settings fail too, the new ones are not the cause.
                    return connect_or_start(self._with_settings(self.working), self.may_start), str(error)
            raise

    def _with_settings(self, of_node: dict[str, Any]) -> Config:
        known = {name: of_node.get(name, value) for name, value in node_settings(self._config).items() if name != "data_dir"}
        return attrs.evolve(self._config, **known)


def interpreter() -> str:
    """Return the path of Python. Inside uWSGI, `sys.executable` is uWSGI itself."""
    if Path(sys.executable or "").name.startswith("uwsgi"):
        return str(Path(sys.exec_prefix, "bin", f"python{sys.version_info.major}.{sys.version_info.minor}"))
    return sys.executable or ""


def _start(config: Config, lock: int, again: bool = False) -> None:
    """Start a node, and wait until it serves.

    The node keeps `lock` until then, even if this process ends.
    The messages have a length prefix because another thread may fork now. Its child would keep the pipes open, so EOF might never come.
    """
    # In a frozen application, `sys.executable` is the application, which would start itself again and again.
    if getattr(sys, "frozen", False):
        remedy = "a frozen application can't start another process for the node; use 'thread', or run the node with `coterie run`"
        raise ConfigError("isolation", config.isolation, remedy)
    if green.only_in_main_thread("subprocess"):
        remedy = (
            "gevent has patched subprocess but not threads, so no thread can start the node; patch both, or run the node with `coterie run`"
        )
        raise ConfigError("isolation", config.isolation, remedy)
    answer, python = b"", interpreter()
    with _memory_file() as output:
        reading, writing = os.pipe()
        main = _MAIN.format(name=f"coterie node {config.node_id}", path=list(map(str, sys.path)), answer=writing)
        try:
            process = subprocess.Popen(
                [python, "-c", main, str(lock)],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                start_new_session=True,  # Ctrl+C in a terminal must not end the node before the service.
                pass_fds=(lock, writing),
                env={name: value for name, value in os.environ.items() if name not in _WITHHELD},
            )
        except OSError as problem:
            os.close(reading)
            text = f"data_dir={config.data_dir!r}: {python!r} can't start a process for the node: {problem.strerror}"
            raise StorageError(f"{text}; set sys.executable to the Python interpreter, or run the node with `coterie run`") from None
        finally:
            os.close(writing)
        # A preloading master gets no such thread. The thread would outlast the loading, and uWSGI reaps its children itself.
        if not preloading.in_master():
            forks.own_thread("coterie/node-process", partial(_await_end, process, config)).start()
        assert process.stdin is not None
        with os.fdopen(reading, "rb") as answers, contextlib.suppress(BrokenPipeError):
            with process.stdin:
                process.stdin.write(with_length(encode(node_settings(config))))
            green.wait_readable(reading)
            answer = read_with_length(answers)
        output.seek(0)
        text = output.read()[-1000:].decode(errors="replace").strip() or "it wrote no message"
    # After a crash, a second start is worth trying, because that node checks its files first.
    if not answer and not again and CrashFile(Path(config.data_dir)).read():
        _start(config, lock, again=True)
        return
    if not answer:
        raise StorageError(f"data_dir={config.data_dir!r}: the node's process ended during its start: {text}")
    error = decode(answer)
    if error is not None:
        raise error


def _await_end(process: subprocess.Popen[bytes], config: Config) -> None:
    """Wait for a node's process, which would otherwise stay a zombie.

    Only this process learns which signal has killed it, so it tells the next node.
    """
    # Sentry makes a span of `wait`. An old version would share it with the application's thread, whose requests then have one trace.
    if code := contextvars.Context().run(process.wait):
        RunningFile(Path(config.data_dir)).note_exit(process.pid, code)
        log = Log(f"coterie.{config.node_id}.shared-node", config.node_id, "shared-node")
        log.error("the process %d of the node %s %s", process.pid, config.node_id, describe_exit(code))


def listen(directory: Path) -> socket.socket:
    """Listen on the socket of `directory`, which only this user can connect to.

    The caller has locked the directory.
    """
    (directory / SOCKET).unlink(missing_ok=True)  # A node that was killed may have left its socket.
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        with _short_path(directory) as short:
            sock.bind(f"{short}/{SOCKET}")
        (directory / SOCKET).chmod(0o600)  # The mode is set in time, because nobody can connect before `listen`.
        sock.listen(128)
    except BaseException:
        sock.close()
        raise
    return sock


def same_user(sock: socket.socket) -> bool:
    """Return whether the process at the other end runs as this user or as root.

    Where the system doesn't tell, the permissions of the socket must suffice.
    """
    if not hasattr(socket, "SO_PEERCRED"):
        return True
    _, user, _ = struct.unpack("3i", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i")))
    return user in (os.getuid(), 0)


def lock_directory(directory: Path, patience: float = math.inf) -> int:
    """Lock `directory`, so that no other process starts its node.

    Waits while another process holds the lock. Returns the lock for `unlock`. Raises BlockingIOError after `patience` seconds.
    """
    until = time.monotonic() + patience
    polls = patience < math.inf or green.patcher()  # Under green threads, waiting in the kernel would stop all greenlets.
    lock = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        while True:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | (fcntl.LOCK_NB if polls else 0))
                return lock
            except BlockingIOError:
                if time.monotonic() >= until:
                    raise
                time.sleep(LOCK_POLL)
    except BaseException:
        os.close(lock)
        raise


def unlock(lock: int) -> None:
    """Release the lock on a directory, even if a child has a copy of the descriptor."""
    fcntl.flock(lock, fcntl.LOCK_UN)
    os.close(lock)


def with_length(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data


def read_with_length(stream: IO[bytes]) -> bytes:
    """Read what `with_length` has returned. Returns b"" at the end of the stream."""
    return stream.read(int.from_bytes(stream.read(4)))


def _memory_file() -> IO[bytes]:
    """Return a temporary file, which needs no writable directory if memfd exists."""
    return os.fdopen(os.memfd_create("coterie"), "w+b") if hasattr(os, "memfd_create") else tempfile.TemporaryFile()


@contextlib.contextmanager
def _short_path(directory: Path) -> Iterator[Path]:
    """Return a path of `directory` that is short enough for its socket's address."""
    if len(os.fsencode(directory / SOCKET)) <= MAX_SOCKET_PATH:
        yield directory
    elif Path("/proc/self/fd").is_dir():
        opened = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            yield Path(f"/proc/self/fd/{opened}")
        finally:
            os.close(opened)
    else:
        with tempfile.TemporaryDirectory(prefix="coterie-", dir=short_temporary_directory()) as private:
            link = Path(private, "data")
            link.symlink_to(directory.absolute())
            yield link

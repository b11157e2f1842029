"""Guards one child for its worker: `guard.py WORKER CONTROL CHANNEL COMMAND…`.

It kills the child and all its subprocesses at a deadline, when the child ends, or when the worker ends, even by SIGKILL.
It runs no code of the application and has one thread, so it works while both of the others are stuck. It imports only the standard library.
On the socket CONTROL, it reads lines with the seconds until the kill; each replaces the one before.
It writes a line with the child's id, and one with its exit code.
"""

import contextlib
import os
import select
import signal
import socket
import sys
import time

CHECK_INTERVAL = 0.5  # The guard checks at this interval, in seconds, that the worker lives. A fork of the worker may keep CONTROL open.
SWEEP_PATIENCE = 5.0  # Killed subprocesses have this many seconds to end. A subprocess may belong to another user, or wait for a disk.
TRACKER_PATIENCE = 2.0  # A resource tracker has this many seconds to free what the child has left.
TRACKER = b".resource_tracker import main"  # The command line of a resource tracker contains this text.
PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36


def main() -> None:
    worker, control, channel = int(sys.argv[1]), socket.socket(fileno=int(sys.argv[2])), socket.socket(fileno=int(sys.argv[3]))
    control.set_inheritable(False)
    woken, wake = os.pipe()
    os.set_blocking(wake, False)
    # A service manager signals all processes of a service.
    # The guard installs empty handlers, because an ignored signal would stay ignored in the child.
    for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    _prctl(PR_SET_CHILD_SUBREAPER, 1)  # As a subreaper, the guard inherits subprocesses that have left the child's group.
    child, code = _spawn(sys.argv[4:]), None
    try:
        control.sendall(b"%d\n" % child)
        code = _watch(worker, child, control, woken)
    except OSError:
        pass  # The worker has ended.
    finally:
        _let_trackers_finish(child)
        _sweep(child)
    with contextlib.suppress(OSError):
        control.sendall(b"killed\n" if code is None else b"%d\n" % code)
        channel.shutdown(socket.SHUT_RDWR)  # `shutdown` ends the channel even for a process that has inherited a copy of the socket.


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        with contextlib.suppress(ImportError, OSError, AttributeError):
            import ctypes

            ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0)))


def _spawn(command: list[str]) -> int:
    """Start the child as the leader of a new process group."""
    if child := os.fork():
        with contextlib.suppress(OSError):  # The child may have been faster.
            os.setpgid(child, child)
        return child
    try:
        os.setpgid(0, 0)
        _prctl(PR_SET_PDEATHSIG, signal.SIGKILL)  # The signal comes when the thread that forked ends, and the guard has only one thread.
        os.execv(command[0], command)
    finally:
        os._exit(127)


def _watch(worker: int, child: int, control: socket.socket, woken: int) -> int | None:
    """Return the exit code of the child, or None if it must be killed."""
    # The guard uses `poll`, because `select` refuses the high descriptor numbers of a busy server.
    deadline, unread, sources = float("inf"), b"", select.poll()
    sources.register(control, select.POLLIN)
    sources.register(woken, select.POLLIN)
    while (code := _reap().get(child)) is None:
        left = deadline - time.monotonic()
        # The guard polls even after the deadline, because a line that was sent before the deadline counts.
        ready = sources.poll(1000 * max(0.0, min(left, CHECK_INTERVAL)))
        if os.getppid() != worker or (left <= 0 and all(source == woken for source, _ in ready)):
            return None
        for source, _ in ready:
            if not (data := os.read(source, 4096)):
                return None
            if source != woken:
                *lines, unread = (unread + data).split(b"\n")
                deadline = time.monotonic() + float(lines[-1]) if lines else deadline
    return code


def _reap() -> dict[int, int]:
    """Return {id: exit code} of the processes that have ended."""
    ended = {}
    with contextlib.suppress(ChildProcessError):
        while (found := os.waitpid(-1, os.WNOHANG))[0]:
            ended[found[0]] = os.waitstatus_to_exitcode(found[1])
    return ended


def _let_trackers_finish(child: int) -> None:
    """Kill all but the resource trackers, and let those end.

    Those of `multiprocessing` and joblib free shared memory, semaphores and temporary files once all their users have ended.
    Only Linux shows us which process is one.
    """
    until, pause = time.monotonic() + TRACKER_PATIENCE, 0.001
    while time.monotonic() < until:
        living = [each for each, state, parent, group in _processes() if state != b"Z" and (parent == os.getpid() or group == child)]
        others = [each for each in living if each == child or TRACKER not in _read(f"/proc/{each}/cmdline")]
        if len(others) == len(living):
            return
        _kill(others)
        time.sleep(pause := min(2 * pause, 0.05))


def _kill(processes: list[int]) -> None:
    for each in processes:
        with contextlib.suppress(OSError):
            os.kill(each, signal.SIGKILL)


def _sweep(child: int) -> None:
    """Kill the child's group, and each process that we inherit, until none is left."""
    with contextlib.suppress(OSError):
        os.killpg(child, signal.SIGKILL)
    until, pause = time.monotonic() + SWEEP_PATIENCE, 0.001
    with contextlib.suppress(ChildProcessError):
        while time.monotonic() < until:
            if not os.waitpid(-1, os.WNOHANG)[0]:
                # These ids are safe to kill, because no id is reused before the guard reaps its process.
                _kill([each for each, _, parent, _ in _processes() if parent == os.getpid()])
                time.sleep(pause := min(2 * pause, 0.05))


def _processes() -> list[tuple[int, bytes, int, int]]:
    """Return the id, state, parent and group of each process. Only Linux has them."""
    found = []
    for name in filter(str.isdigit, os.listdir("/proc") if sys.platform == "linux" and os.path.isdir("/proc") else ()):  # noqa: PTH112, PTH208
        fields = _read(f"/proc/{name}/stat").rpartition(b")")[2].split()
        if fields:  # A process without fields has just ended.
            found.append((int(name), fields[0], int(fields[1]), int(fields[2])))
    return found


def _read(path: str) -> bytes:
    with contextlib.suppress(OSError), open(path, "rb") as file:  # noqa: PTH123 - pathlib is slow to import.
        return file.read()
    return b""


if __name__ == "__main__":
    main()

"""`coterie map`, `locks` and `lock`, with a service that shares its node."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes.commands import CLUSTERCTL, Program, clusterctl
from tests.support.processes.lock_workers import start
from tests.support.processes.services import Service
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")


@pytest.fixture
def service(services: Callable[..., Service]) -> Service:
    (service,) = start(services)
    service("cluster.start() and 0")
    return service


def answer(*words: str) -> Any:
    done = clusterctl(*words)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def alive(pid: int) -> bool:
    try:
        return "\nState:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError:
        return False


def test_an_operator_reads_and_changes_maps(directory: Path, service: Service) -> None:
    where = ("--data", str(directory))
    watching = Program(CLUSTERCTL, "map", "watch", "flags", *where)
    try:
        watching.wait_line('"event": "snapshot", "items": []')
        revision = answer("map", "put", "flags", "checkout", '{"on": true}', *where)["revision"]
        assert service("cluster.map('flags').get('checkout')") == {"on": True}
        assert answer("map", "get", "flags", "checkout", *where) == {"key": "checkout", "value": {"on": True}, "revision": revision}
        refused = clusterctl("map", "put", "flags", "checkout", "1", "--if-revision", "0", *where)
        assert (refused.returncode, f"revision {revision}" in refused.stderr) == (1, True), refused
        refused = clusterctl("map", "put", "flags", "new", "1", "--if-revision", "7", *where)
        assert (refused.returncode, "the key is absent" in refused.stderr) == (1, True), refused
        refused = clusterctl("map", "put", "flags", "checkout", "on", *where)
        assert (refused.returncode, "is not JSON" in refused.stderr) == (2, True), refused
        service("cluster.map('bytes', bytes).put('b', b'\\xff')")
        assert answer("map", "list", *where) == {"maps": [{"map": "bytes", "keys": 1}, {"map": "flags", "keys": 1}]}
        assert answer("map", "list", "bytes", *where)["items"][0]["data"] == "/w=="
        assert "checkout" in clusterctl("map", "list", "flags", "--output", "table", *where).stdout
        answer("map", "put", "settings", "offset", "-5", "--ttl", "1h", *where)
        assert service("cluster.map('settings').get('offset')") == -5
        assert answer("map", "delete", "flags", "checkout", *where) == {"deleted": True}
        absent = clusterctl("map", "delete", "flags", "checkout", "--output", "table", *where)
        assert (absent.returncode, absent.stdout) == (1, ""), absent
        assert clusterctl("map", "get", "flags", "checkout", *where).returncode == 1
        watching.wait_line('"event": "put", "key": "checkout"')
        watching.wait_line('"event": "deleted", "key": "checkout"')
    finally:
        watching.stop(signal.SIGINT)


def test_an_operator_sees_who_holds_a_lock_and_can_break_it(directory: Path, service: Service) -> None:
    where = ("--data", str(directory))
    token = service("take(ttl=3600)")
    (lock,) = answer("locks", *where)["locks"]
    assert (lock["lock"], lock["node"], lock["token"], lock["queue"]) == ("l", "n1", token, [])
    assert lock["process"].startswith(f"{service.process.pid}-")
    assert "held by" in clusterctl("locks", "--output", "table", *where).stdout
    assert clusterctl("locks", "break", "l", "--token", str(token + 1), *where).returncode == 1
    assert answer("locks", "break", "l", *where) == {"broken": True}
    assert service("held.lost.wait(20)")
    assert clusterctl("locks", "break", "l", *where).returncode == 1
    assert answer("locks", *where) == {"locks": []}


def test_the_next_holder_of_a_broken_lock_has_it_since_then(directory: Path, service: Service) -> None:
    service("take(ttl=3600)")
    before = answer("locks", "--data", str(directory))["locks"][0]
    waiting = Program(CLUSTERCTL, "lock", "l", "--data", str(directory), "--", "sleep", "600")
    try:
        eventually(lambda: answer("locks", "--data", str(directory))["locks"][0]["queue"])
        answer("locks", "break", "l", "--data", str(directory))
        (lock,) = answer("locks", "--data", str(directory))["locks"]
        assert lock["since"] > before["since"] and lock["token"] > before["token"]
    finally:
        waiting.stop()


def test_a_command_without_a_node_does_not_run(tmp_path: Path) -> None:
    refused = clusterctl("lock", "l", "--data", str(tmp_path), "--", "echo", "ran")
    assert (refused.returncode, refused.stdout, "no node serves" in refused.stderr) == (126, "", True), refused


def test_a_command_runs_while_the_lock_is_held(directory: Path, service: Service) -> None:
    lock = ("lock", "l", "--data", str(directory))
    done = clusterctl(*lock, "--", "sh", "-c", "echo $COTERIE_LOCK_TOKEN; exit 7")
    assert (done.returncode, int(done.stdout) > 0) == (7, True), done
    assert clusterctl(*lock, "--", "sh", "-c", "kill -TERM $$").returncode == 128 + signal.SIGTERM
    assert clusterctl(*lock, "--", "/no/such/program").returncode == 127
    service("take(ttl=3600)")
    refused = clusterctl(*lock, "--wait", "0", "--", "true")
    assert (refused.returncode, "holds it" in refused.stderr) == (124, True), refused
    service("entered.close()")
    assert clusterctl(*lock, "--wait", "20s", "--", "true").returncode == 0


CHILDREN = ("sh", "-c", "sleep 600 & echo child $!; trap '' TERM; wait; sleep 600")


@pytest.mark.parametrize("end", ["broken", "killed", "stopped"])
def test_the_whole_process_group_ends_with_the_lock(directory: Path, service: Service, end: str) -> None:
    program = Program(CLUSTERCTL, "lock", "l", "--ttl", "60s", "--data", str(directory), "--", *CHILDREN)
    try:
        child = int(program.wait_line("child").split()[1])
        group = os.getpgid(child)
        assert group != os.getpgid(program.process.pid)
        if end == "broken":
            assert answer("locks", "break", "l", "--data", str(directory)) == {"broken": True}
            assert program.process.wait(20) == 125
        elif end == "killed":
            program.process.kill()
        else:
            os.killpg(group, signal.SIGKILL)
            assert program.process.wait(20) == 128 + signal.SIGKILL
        eventually(lambda: not alive(child) and not alive(group))
        assert service("attempt(wait=20) > 0")
    finally:
        program.kill()


def test_the_command_ends_if_clusterctl_is_killed_as_soon_as_it_runs(directory: Path, service: Service) -> None:
    program = Program(
        CLUSTERCTL, "lock", "l", "--ttl", "60s", "--data", str(directory), "--", "sh", "-c", "echo $$; kill -KILL $PPID; exec sleep 600"
    )
    try:
        child = int(program.wait_line(str.isdigit))
        eventually(lambda: not alive(child))
    finally:
        program.kill()


def test_a_stopped_command_ends_with_clusterctl(directory: Path, service: Service) -> None:
    """For example one in the background that wanted to read the terminal."""
    stopped = 'sh -c "kill -STOP $$; echo stopped" & wait'
    program = Program(CLUSTERCTL, "lock", "l", "--ttl", "60s", "--data", str(directory), "--", "sh", "-c", stopped)
    try:
        program.wait_line("stopped")
        assert program.stop() == 128 + signal.SIGTERM
    finally:
        program.kill()


IN_TERMINAL = "import pty, sys; pty.spawn(sys.argv[1:])"


def typed(text: str, *command: str) -> str:
    """Run a command in a terminal, type a text there, and return what the terminal shows."""
    program = [sys.executable, "-c", IN_TERMINAL, *command]
    return subprocess.run(program, input=text, capture_output=True, text=True, timeout=60, check=False).stdout


def test_a_command_can_read_the_terminal_at_once(directory: Path, service: Service) -> None:
    lock = (CLUSTERCTL, "lock", "l", "--data", str(directory), "--", "sh", "-c", "read name; echo hello $name")
    assert "hello world" in typed("world\n", *lock)


def test_ctrl_z_does_not_suspend_a_command(directory: Path, service: Service) -> None:
    """The shell could not continue it, because it waits for `coterie`."""
    lock = (CLUSTERCTL, "lock", "l", "--data", str(directory), "--", "sh", "-c", "echo ready; read name; echo hello $name")
    with subprocess.Popen([sys.executable, "-c", IN_TERMINAL, *lock], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        assert program.stdin is not None and program.stdout is not None
        assert program.stdout.readline() == "ready\n"
        program.stdin.write("\x1aworld\n")
        program.stdin.flush()
        assert "hello world\n" in program.stdout


def test_the_reader_of_a_commands_output_can_use_the_terminal(directory: Path, service: Service) -> None:
    """As `less` does."""
    lock = f"{CLUSTERCTL} lock l --data {directory} -- echo output"
    reader = "{ read output; read name < /dev/tty; echo $output for $name; }"
    assert "output for me" in typed("me\n", "bash", "-c", f"set -m; {lock} | {reader}")


def test_a_command_whose_output_goes_to_a_pipe_can_read_the_terminal(directory: Path, service: Service) -> None:
    """For example a password, while `tee` writes a log."""
    lock = f"{CLUSTERCTL} lock l --data {directory} -- sh -c 'stty -echo; read name; echo hello $name'"
    assert "hello world" in typed("world\n", "bash", "-c", f"set -m; {lock} | cat")


def test_a_command_needs_no_terminal_of_its_own(directory: Path, service: Service) -> None:
    """For example after `setsid`, or if standard input is closed."""
    lock = (CLUSTERCTL, "lock", "l", "--data", str(directory), "--", "echo", "done")
    controller, terminal = os.openpty()
    for command in (lock, ("sh", "-c", 'exec "$@" <&-', "sh", *lock)):
        done = subprocess.run(command, stdin=terminal, start_new_session=True, capture_output=True, text=True, timeout=60, check=False)
        assert (done.returncode, done.stdout) == (0, "done\n"), done.stderr
    os.close(controller)
    os.close(terminal)


def test_a_signal_to_clusterctl_reaches_the_command_as_soon_as_it_runs(directory: Path, service: Service) -> None:
    program = Program(CLUSTERCTL, "lock", "l", "--data", str(directory), "--", "sh", "-c", "kill -TERM $PPID; exec sleep 600")
    try:
        assert program.process.wait(20) == 128 + signal.SIGTERM
    finally:
        program.kill()


def test_a_command_inherits_the_callers_descriptors_and_no_others(directory: Path, service: Service) -> None:
    script = "cat $1; ls /dev/fd/"

    def output(*prefix: str) -> str:
        command = ("bash", "-c", '"$@" <(echo text)', "bash", *prefix, "sh", "-c", script, "sh")
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout

    locked = output(CLUSTERCTL, "lock", "l", "--data", str(directory), "--")
    assert locked.startswith("text\n") and locked == output()


def test_a_command_under_nohup_survives_a_hangup(directory: Path, service: Service) -> None:
    hang_up = "kill -HUP $PPID $$; echo survived"
    command = ("nohup", CLUSTERCTL, "lock", "l", "--data", str(directory), "--", "sh", "-c", hang_up)
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (0, "survived\n"), done.stderr

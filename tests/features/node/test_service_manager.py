"""`coterie run` under a service manager.

Its notifications, and the unit in `deploy/systemd`.
"""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pykka
import pytest

from coterie import cli
from coterie.actors.messages import NO_LEADER
from coterie.cli.run import ServiceManager, _failure, _is_ready
from tests.support.manifests import check_command
from tests.support.processes.commands import ROOT

UNIT = ROOT / "deploy/systemd/coterie@.service"
TIMEOUT = 60.0


@pytest.fixture
def notifications(tmp_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(str(tmp_path / "notify"))
        sock.settimeout(TIMEOUT)
        yield sock


def wait_for_line(notifications: socket.socket, wanted: str) -> list[str]:
    """Return all lines up to and including the datagram with `wanted`."""
    lines: list[str] = []
    while wanted not in lines:
        lines += notifications.recv(4096).decode().splitlines()
    return lines


def test_clusterctl_run_notifies_the_service_manager_when_ready_and_alive_and_stopping(notifications: socket.socket) -> None:
    environment = {"NOTIFY_SOCKET": notifications.getsockname(), "WATCHDOG_USEC": "900000"}
    free = [word for flag in ("--raft-addr", "--mem-bind", "--mgmt-addr") for word in (flag, "127.0.0.1:0")]
    command = [sys.executable, "-m", "coterie.cli", "run", "--id", "n1", "--in-memory", "--bootstrap", *free]
    with subprocess.Popen(command, env=os.environ | environment, cwd=ROOT, stderr=subprocess.PIPE, text=True) as node:
        try:
            assert "WATCHDOG=1" not in wait_for_line(notifications, "READY=1")
            wait_for_line(notifications, "WATCHDOG=1")
            wait_for_line(notifications, "WATCHDOG=1")
            node.send_signal(signal.SIGTERM)
            last = wait_for_line(notifications, "STOPPING=1")
            assert "READY=1" not in last
            _, stderr = node.communicate(timeout=TIMEOUT)
            assert node.returncode == 0, stderr
        finally:
            node.kill()


def test_the_service_manager_shows_the_leader_as_status(notifications: socket.socket) -> None:
    manager = ServiceManager({"NOTIFY_SOCKET": notifications.getsockname()})
    manager.status("runs; n2 leads in term 7")
    manager.ping()  # does nothing without a watchdog
    manager.stopping("stops")
    assert [notifications.recv(4096).decode() for _ in range(2)] == ["STATUS=runs; n2 leads in term 7", "STOPPING=1\nSTATUS=stops"]


def test_notifications_work_with_an_abstract_socket() -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(f"\0coterie-test-{os.getpid()}")
        sock.settimeout(TIMEOUT)
        ServiceManager({"NOTIFY_SOCKET": f"@coterie-test-{os.getpid()}"}).ready("runs")
        assert sock.recv(4096) == b"READY=1\nSTATUS=runs"


class Supervisor:
    """Answers every request with a fixed value, or raises it."""

    def __init__(self, answer: object) -> None:
        self.answer = answer

    def ask(self, message: str, timeout: float) -> object:
        if isinstance(self.answer, pykka.Timeout):
            raise self.answer
        return self.answer


def test_the_watchdog_gets_no_ping_while_the_supervisor_does_not_answer(notifications: socket.socket) -> None:
    manager = ServiceManager({"NOTIFY_SOCKET": notifications.getsockname(), "WATCHDOG_USEC": "3000000", "WATCHDOG_PID": str(os.getpid())})
    assert manager.ping_interval == 1.0
    assert _failure(Supervisor(pykka.Timeout("busy")), manager) is None
    assert _failure(Supervisor(OSError("disk")), manager) is not None
    assert _failure(Supervisor(None), manager) is None
    notifications.setblocking(False)
    assert notifications.recv(4096) == b"WATCHDOG=1"
    with pytest.raises(BlockingIOError):
        notifications.recv(4096)


def test_the_start_ends_when_the_node_is_ready_or_after_a_time_without_a_leader(notifications: socket.socket) -> None:
    manager = ServiceManager({"NOTIFY_SOCKET": notifications.getsockname()})
    behind = "this node is catching up: 7 of 9 entries are missing"
    assert not _is_ready(Supervisor(behind), manager, 1000.0)
    assert not _is_ready(Supervisor(NO_LEADER), manager, 1.0)
    assert _is_ready(Supervisor(NO_LEADER), manager, 10.0), "the other nodes of a new cluster may start after this one"
    manager.status("runs; n2 leads in term 7")
    assert _is_ready(Supervisor(""), manager, 0.0)
    assert [notifications.recv(4096).decode() for _ in range(5)] == [
        f"EXTEND_TIMEOUT_USEC=60000000\nSTATUS={behind}",
        f"EXTEND_TIMEOUT_USEC=60000000\nSTATUS={NO_LEADER}",
        "READY=1\nSTATUS=running",
        "STATUS=runs; n2 leads in term 7",
        "READY=1\nSTATUS=runs; n2 leads in term 7",
    ]


@pytest.mark.parametrize("environment", [{}, {"WATCHDOG_USEC": "x"}, {"WATCHDOG_USEC": "3000000", "WATCHDOG_PID": "1"}])
def test_without_a_service_manager_nothing_is_sent(environment: dict[str, str]) -> None:
    manager = ServiceManager(environment)
    manager.ready("runs")
    manager.ping()
    assert manager.ping_interval == 0


def test_a_missing_notification_socket_is_logged_once(caplog: pytest.LogCaptureFixture, tmp_path: Path) -> None:
    manager = ServiceManager({"NOTIFY_SOCKET": str(tmp_path / "nobody")})
    manager.ready("runs")
    manager.status("runs")
    assert caplog.text.count("cannot notify the service manager") == 1


# -- the unit ---------------------------------------------------------------------------------------------------------------------


def unit() -> dict[str, list[str]]:
    """Return the values of each setting in [Service], in order."""
    section, found = "", {}
    for line in UNIT.read_text().splitlines():
        if line.startswith("["):
            section = line
        elif "=" in line and not line.startswith("#") and section == "[Service]":
            name, _, value = line.partition("=")
            found.setdefault(name, []).append(value)
    return found


def test_the_unit_runs_clusterctl_with_valid_options() -> None:
    service = unit()
    assert (service["Type"], service["NotifyAccess"]) == (["notify"], ["main"])
    command, *words = service["ExecStart"][0].split()
    assert command == "/opt/coterie/bin/coterie"
    check_command(words, {"COTERIE_ID": "n1"})
    loaded = {f"${{CREDENTIALS_DIRECTORY}}/{credential.partition(':')[0]}" for credential in service["LoadCredential"]}
    assert {word for word in words if "CREDENTIALS" in word} == loaded
    known = {parameter.envvar for parameter in cli.commands.commands["run"].params}
    assert {setting.partition("=")[0] for setting in service["Environment"]} <= known
    assert int(service["WatchdogSec"][0]) > 3
    assert service["RestartPreventExitStatus"] == ["2"]


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
def test_systemd_analyze_accepts_the_unit(tmp_path: Path) -> None:
    copy = tmp_path / "coterie@n1.service"
    copy.write_text(UNIT.read_text().replace("/opt/coterie/bin/coterie", str(Path(sys.executable).parent / "coterie")))
    ran = subprocess.run(["systemd-analyze", "verify", "--man=no", str(copy)], capture_output=True, text=True, timeout=60, check=False)
    assert (ran.returncode, "coterie@" in ran.stderr) == (0, False), ran.stderr

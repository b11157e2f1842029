"""SIGHUP for `coterie run` and `coterie worker`."""

import contextlib
import os
import signal
import subprocess
import sys

import pytest

from tests.support.ports import free_entry
from tests.support.processes.commands import Program
from tests.support.waiting import eventually

TIMEOUT = 60.0
NODE = ["run"]
WORKER = ["worker", "app:cluster"]
APP = """
import pathlib, signal, time
from coterie import Cluster

cluster = Cluster.from_env()

@cluster.job()
def work(run):
    pathlib.Path("working").touch()
    run.stopping.wait()
    while not pathlib.Path("may finish").exists():
        time.sleep(0.01)
    pathlib.Path("finished").touch()
"""
ON_TERMINAL = "import os, sys; os.login_tty(int(sys.argv[1])); os.execv(sys.executable, [sys.executable, *sys.argv[2:]])"
WITHOUT_TERMINAL = "import os, signal, sys; os.setsid(); {}; os.execv(sys.executable, [sys.executable, *sys.argv[1:]])"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "app.py").write_text(APP)
    monkeypatch.setenv("COTERIE_HOSTS", free_entry())
    monkeypatch.setenv("COTERIE_DATA", str(tmp_path / "data"))


@contextlib.contextmanager
def service(tmp_path, arguments, disposition="SIG_DFL"):
    launcher = WITHOUT_TERMINAL.format(f"signal.signal(signal.SIGHUP, signal.{disposition})")
    program = Program(sys.executable, "-c", launcher, "-m", "coterie", *arguments, cwd=tmp_path)
    try:
        program.wait_line("SIGTERM or Ctrl+C stops it", TIMEOUT)
        yield program
        assert "is stopping" not in program.text
        (tmp_path / "may finish").touch()
        program.process.terminate()
        program.wait_line("is stopping", TIMEOUT)
        assert program.process.wait(TIMEOUT) == 0, program.text
    finally:
        program.kill()


@pytest.mark.parametrize("arguments", [NODE, WORKER], ids=["run", "worker"])
def test_a_service_logs_a_reload_and_continues(tmp_path, arguments):
    with service(tmp_path, arguments) as program:
        program.process.send_signal(signal.SIGHUP)
        program.wait_line("SIGHUP reloads nothing", TIMEOUT)


def test_an_ignored_hangup_stays_ignored(tmp_path):
    with service(tmp_path, NODE, "SIG_IGN") as program:
        program.process.send_signal(signal.SIGHUP)
    assert "SIGHUP" not in program.text


def test_the_handler_of_the_application_keeps_its_signal(tmp_path):
    (tmp_path / "app.py").write_text(APP + "signal.signal(signal.SIGHUP, lambda *_: pathlib.Path('reopened').touch())")
    with service(tmp_path, WORKER) as program:
        program.process.send_signal(signal.SIGHUP)
        eventually((tmp_path / "reopened").exists, "the application's handler has run", TIMEOUT)
    assert "SIGHUP" not in program.text


@contextlib.contextmanager
def after_its_terminal_has_closed(tmp_path, arguments, is_ready=lambda: True):
    master, terminal = os.openpty()
    launcher = f"import signal; signal.signal(signal.SIGHUP, signal.SIG_DFL); {ON_TERMINAL}"
    command = [sys.executable, "-c", launcher, str(terminal), "-m", "coterie", *arguments]
    with subprocess.Popen(command, cwd=tmp_path, pass_fds=[terminal], env=os.environ | {"PYTHONUNBUFFERED": ""}) as process:
        try:
            os.close(terminal)
            with os.fdopen(master, "rb") as screen:
                next(line for line in screen if b"SIGTERM or Ctrl+C stops it" in line)
                eventually(is_ready, "the process is ready", TIMEOUT)
            yield process
            assert process.wait(TIMEOUT) == 0
        finally:
            process.kill()


def test_a_node_stops_gracefully_when_its_terminal_closes(tmp_path):
    with after_its_terminal_has_closed(tmp_path, NODE):
        pass
    assert not (tmp_path / "data/node.sock").exists()


def test_a_worker_keeps_its_grace_period_through_the_signals_of_a_closing_session(tmp_path):
    with after_its_terminal_has_closed(tmp_path, WORKER, (tmp_path / "working").exists) as worker:
        worker.send_signal(signal.SIGHUP)  # A shell passes the signal on, and systemd adds SIGTERM.
        worker.terminate()
        (tmp_path / "may finish").touch()
    assert (tmp_path / "finished").exists()

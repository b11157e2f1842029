"""The process of a shared node keeps serving whatever its service does: signals, another working directory, a restart."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from coterie.node.ipc.messages import Restart
from coterie.sdk.link.asking import ask_node
from tests.support.processes.nodes import node_of
from tests.support.processes.services import Service, kill_node, running_node
from tests.support.waiting import eventually


@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGQUIT])
def test_a_node_serves_until_its_service_has_stopped_after_a_signal_to_both(
    directory: Path, services: Callable[..., Service], stop: signal.Signals
) -> None:
    """As `systemctl stop` sends it. SIGQUIT is the `KillSignal` of uWSGI. A reload or a rotation of logs may send other signals."""
    worker, other = services(linger=600.0), services(linger=600.0)
    worker("cluster.start() and 0")
    other("cluster.start() and 0")
    node = running_node(directory)
    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, stop):
        os.kill(node, number)
    other.kill()
    assert worker("[cluster.publish('t', b'x').seq for _ in range(500)][-1]") == 500
    assert node_of(directory) == node
    worker.kill()
    eventually(lambda: node_of(directory) == 0)


def test_a_second_signal_ends_a_node_although_its_service_blocks_signals(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    worker("signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals()) and 0")
    worker("cluster.start() and 0")
    node = running_node(directory)
    os.kill(node, signal.SIGTERM)
    assert worker("cluster.publish('t', b'1').seq") == 1

    def replaced() -> bool:
        with contextlib.suppress(ProcessLookupError):
            os.kill(node, signal.SIGTERM)  # again and again, since two signals that arrive together count as one
        return node_of(directory) not in (0, node)

    eventually(replaced)
    assert worker("cluster.publish('t', b'2', message_id='a', timeout=60).seq") == 2


def test_relative_paths_keep_their_meaning_when_the_application_changes_its_working_directory(
    directory: Path, services: Callable[..., Service]
) -> None:
    before, after = directory.with_name("before"), directory.with_name("after")
    before.mkdir()
    after.mkdir()
    worker = services(repl_buffer_dir="buffer")
    worker(f"os.chdir({str(before)!r})")
    assert worker("cluster.publish('t', b'1').seq") == 1
    worker(f"os.chdir({str(after)!r})")
    kill_node(directory)
    assert worker("cluster.publish('t', b'2', message_id='a', timeout=60).seq") == 2
    assert [path.name for path in before.iterdir()] == ["buffer"]
    assert list(after.iterdir()) == []


@pytest.mark.long
def test_a_node_that_restarts_does_not_leave_the_quorum(directory: Path, services: Callable[..., Service]) -> None:
    """With `leave_on_stop`, it leaves only at the end of the service."""
    first = services()
    seed, other = first("cluster.start().ref.addresses()['gossip']"), directory.with_name("n2")
    second = Service(other, node_id="n2", bootstrap=False, seeds_csv=seed, leave_on_stop=True)
    try:
        raft = second("cluster.start().ref.addresses()['raft']")
        eventually(lambda: first(f"type(outcome(cluster.join, 'n2', {raft!r})).__name__") == "Joined")
        voters = "sorted(member.id for member in cluster.status(timeout=60).members if member.suffrage == 'voter')"
        before = running_node(other)
        ask_node(other, Restart(), timeout=60)
        eventually(lambda: node_of(other) not in (0, before))
        assert first(voters) == ["n1", "n2"]
        second("cluster.publish('t', b'x', timeout=60).seq")  # the cluster has a leader again
        second("cluster.stop()")
        eventually(lambda: first(voters) == ["n1"])
    finally:
        second.kill()
        if node_of(other):
            kill_node(other)


def test_a_process_that_cannot_start_the_node_again_does_not_fill_the_log(
    directory: Path, services: Callable[..., Service], capfd: pytest.CaptureFixture[str]
) -> None:
    worker = services()
    worker("cluster.start() and setattr(sys, 'executable', '/no/python')")
    kill_node(directory)
    worker("time.sleep(2)")  # for at least three attempts
    assert capfd.readouterr().err.count("can't be reached") == 1


def test_a_service_that_restarts_with_other_settings_gets_a_node_with_them(directory: Path, services: Callable[..., Service]) -> None:
    before = services(linger=600.0)
    assert before("cluster.publish('t', bytes(5000)).seq") == 1
    before.kill()
    after = services(linger=600.0, max_payload=1000)
    assert after("outcome(cluster.publish, 't', bytes(5000))") == "PayloadTooLarge"
    assert after("cluster.publish('t', b'x').seq") == 2


def test_a_service_in_uwsgi_starts_its_node_with_python(services: Callable[..., Service]) -> None:
    worker = services()
    worker("setattr(sys, 'executable', '/usr/bin/uwsgi')")
    assert worker("cluster.publish('t', b'1').seq") == 1


OTHER_USER = """
import importlib._bootstrap as imports, os, sys
from coterie import *

# The other user may be unable to read the clone or the environment, so imports run as root.
def as_root(*arguments, load=imports._find_and_load):
    user = os.geteuid()
    os.seteuid(0)
    try:
        return load(*arguments)
    finally:
        os.seteuid(user)

imports._find_and_load = as_root
os.setresuid(65534, 65534, 0)
try:
    Cluster(node_id="n1", data_dir=sys.argv[1]).start()
except StorageError as error:
    print(error)
"""


@pytest.mark.skipif(os.getuid() != 0, reason="only root can act as another user")
def test_a_process_of_another_user_learns_what_to_do(directory: Path) -> None:
    """For example a worker of a server whose first process has started the node as root."""
    directory.mkdir(mode=0o700)
    done = subprocess.run([sys.executable, "-c", OTHER_USER, str(directory)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "(Permission denied). Run this as the user of the directory" in done.stdout

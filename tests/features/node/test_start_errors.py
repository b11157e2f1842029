"""Errors at the start of a node.

One line from the command, a typed exception from the library, and nothing left behind.

The command exits with 2 if the configuration must change, and with 1 if the next start may succeed.
"""

from __future__ import annotations

import contextlib
import errno
import gc
import json
import os
import re
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pykka
import pytest

from coterie import BindFailed, ClusterSupervisor, Config, ConfigError, CoterieError, Publish, Status, StorageError
from coterie.actors.raft.actor import RaftActor
from tests.support.ports import free_address, free_port
from tests.support.processes.commands import CLI, ForkedNode, clusterctl
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")

PORTS = ("raft_addr", "mem_bind", "mgmt_addr", "grpc_addr")


def settings(directory: Path | str) -> dict[str, str]:
    mgmt = free_port()
    return {
        "raft_addr": free_address(),
        "mem_bind": free_address(),
        "mgmt_addr": f"127.0.0.1:{mgmt}",
        "data_dir": str(directory),
    }


def flags(chosen: dict[str, str]) -> list[str]:
    """Return the settings as command line options.

    The port of grpc_addr follows that of mgmt_addr.
    """
    names = {"raft_addr": "--raft-addr", "mem_bind": "--mem-bind", "mgmt_addr": "--mgmt-addr", "data_dir": "--data"}
    return [word for field, value in chosen.items() for word in (names[field], value)]


def refused(*arguments: str, code: int = 1) -> str:
    """Return the error line of a `coterie run` that exits with `code`."""
    ran = clusterctl("run", *arguments)
    assert (ran.returncode, ran.stdout) == (code, ""), ran
    assert re.fullmatch(r"coterie: [^\n]+\n", ran.stderr), ran.stderr
    return ran.stderr


@contextlib.contextmanager
def listener(address: str, kind: socket.SocketKind = socket.SOCK_STREAM) -> Iterator[None]:
    host, _, port = address.rpartition(":")
    with socket.socket(socket.AF_INET, kind) as sock:
        sock.bind((host, int(port)))
        if kind == socket.SOCK_STREAM:
            sock.listen()
        yield


@pytest.fixture
def nothing_left() -> Iterator[None]:
    """Check that the test leaves no thread, file descriptor or actor behind."""
    gc.collect()
    threads, descriptors, actors = set(threading.enumerate()), open_descriptors(), len(pykka.ActorRegistry.get_all())
    yield

    def clean() -> bool:
        gc.collect()
        # The process's first log record starts one thread for all of its nodes.
        return {each for each in threading.enumerate() if each.name != "coterie/log"} <= threads and open_descriptors() <= descriptors

    try:
        eventually(clean, "threads and descriptors are gone", within=5)
    except AssertionError as error:
        more = {number: where for number, where in open_descriptors().items() if number not in descriptors}
        raise AssertionError(f"{error}: {set(threading.enumerate()) - threads} {more}") from None
    assert len(pykka.ActorRegistry.get_all()) == actors


class Descriptors(dict[int, str]):
    """Open files and sockets of this process.

    The ones of gRPC's core are excluded: they stay open until the process ends.
    """

    def __le__(self, other: object) -> bool:
        assert isinstance(other, Descriptors)
        return not set(self.values()) - set(other.values())


def open_descriptors() -> Descriptors:
    found = Descriptors()
    for entry in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            target = str(entry.readlink())
            if not target.startswith(("anon_inode:", "pipe:", "/dev/", "/proc/", "/sys/")) and "coterie-test-ports" not in target:
                found[int(entry.name)] = target
    return found


# -- ports ------------------------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def taken(chosen: dict[str, str], setting: str) -> Iterator[str]:
    """Occupy the port of `setting` and yield its address."""
    address = chosen.get(setting) or next_port(chosen["mgmt_addr"])
    with listener(address):
        yield address


def next_port(address: str) -> str:
    host, _, port = address.rpartition(":")
    return f"{host}:{int(port) + 1}"


@pytest.mark.parametrize("setting", PORTS)
def test_the_command_reports_a_port_in_use_with_its_setting_and_address(tmp_path: Path, setting: str) -> None:
    chosen = settings(tmp_path / "n1")
    with taken(chosen, setting) as address:
        said = refused("--id", "n1", "--bootstrap", *flags(chosen))
    assert setting in said and address in said and "in use" in said.lower(), said
    assert "stop it, choose another port" in said


@pytest.mark.parametrize("setting", [*PORTS, "mem_bind over UDP"])
def test_a_port_in_use_raises_bind_failed_and_leaves_nothing_behind(tmp_path: Path, setting: str, nothing_left: None) -> None:
    chosen = settings(tmp_path / "n1")
    occupied = listener(chosen["mem_bind"], socket.SOCK_DGRAM) if setting.endswith("UDP") else taken(chosen, setting)
    with (
        occupied,
        pytest.raises(BindFailed, match=rf"{setting.split()[0]} .*each node .* needs its own raft_addr, mem_bind and mgmt_addr; gRPC"),
    ):
        ClusterSupervisor.start(Config(node_id="n1", bootstrap=True, **chosen))
    works(Config(node_id="n1", bootstrap=True, **chosen))


def works(config: Config) -> None:
    """Start a node in the same process, publish, and stop it."""
    node = ClusterSupervisor.start(config)
    try:
        eventually(lambda: node.ask(Status()).leader_id == "n1", "the node leads", within=10)
        assert node.ask(Publish("t", b"d")).seq == 1
    finally:
        node.stop()
    assert not node.is_alive()


@pytest.mark.parametrize("address", ["192.0.2.1:9520", "no-such-host.invalid:9520"])
def test_an_address_of_another_machine_is_refused(tmp_path: Path, address: str, nothing_left: None) -> None:
    chosen = settings(tmp_path / "n1")
    for setting in ("raft_addr", "mem_bind", "mgmt_addr"):
        with pytest.raises(BindFailed, match=setting):
            ClusterSupervisor.start(Config(node_id="n1", insecure_network=True, **(chosen | {setting: address})))
    assert address in refused("--id", "n1", "--insecure-network", *flags(chosen | {"raft_addr": address}))


def test_a_name_that_resolves_only_at_the_second_lookup_opens_no_port_to_other_machines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nothing_left: None
) -> None:
    """The name of a container may not resolve yet when its node starts."""
    lookup, asked = socket.getaddrinfo, []

    def late(host: str, port: int, *args: Any, **kwargs: Any) -> Any:
        if host != "n1.late":
            return lookup(host, port, *args, **kwargs)
        asked.append(host)
        if len(asked) == 1:
            raise socket.gaierror(socket.EAI_AGAIN, "not yet")
        return lookup("0.0.0.0", port, *args, **kwargs)

    monkeypatch.setattr(socket, "getaddrinfo", late)
    with pytest.raises(BindFailed, match=r"'n1\.late:0' does not resolve"):
        ClusterSupervisor.start(Config(node_id="n1", **(settings(tmp_path / "n1") | {"raft_addr": "n1.late:0"}))).stop()


def test_the_last_port_leaves_no_port_for_grpc_addr(tmp_path: Path, nothing_left: None) -> None:
    with pytest.raises(ConfigError, match=r"65535.*is the last port.*grpc_addr"):
        ClusterSupervisor.start(Config(node_id="n1", **(settings(tmp_path / "n1") | {"mgmt_addr": "127.0.0.1:65535"})))


# -- the data directory -----------------------------------------------------------------------------------------------------------


def below_a_file(tmp_path: Path) -> Path:
    (tmp_path / "file").write_text("")
    return tmp_path / "file" / "n1"


def is_a_file(tmp_path: Path) -> Path:
    (tmp_path / "file").write_text("")
    return tmp_path / "file"


def foreign(tmp_path: Path) -> Path:
    (tmp_path / "photos").mkdir()
    (tmp_path / "photos" / "cat.jpg").write_text("meow")
    return tmp_path / "photos"


def another_nodes(tmp_path: Path) -> Path:
    return with_node_json(tmp_path, node_id="n7")


def damaged(tmp_path: Path) -> Path:
    return with_node_json(tmp_path, text="{half")


def newer(tmp_path: Path) -> Path:
    return with_node_json(tmp_path, format=99)


def with_node_json(tmp_path: Path, text: str = "", **fields: Any) -> Path:
    node = {"format": 1, "node_id": "n1", "incarnation_id": "00" * 16, "created": "2026-01-01T00:00:00+00:00"} | fields
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1" / "node.json").write_text(text or json.dumps(node))
    return tmp_path / "n1"


def damaged_log(tmp_path: Path) -> Path:
    works(Config(node_id="n1", bootstrap=True, **settings(tmp_path / "n1")))
    data = tmp_path / "n1" / "raft" / "data.mdb"
    data.write_bytes(b"\xa5" * 8192)
    return tmp_path / "n1"


DIRECTORIES: list[tuple[Callable[[Path], Path], str, str]] = [
    (below_a_file, "is not a directory", "Name an existing or a new directory"),
    (is_a_file, "is not a directory", "Name an existing or a new directory"),
    (lambda _: Path("/proc/x"), "is not writable", "Run this as the user of the directory"),
    (foreign, "cat.jpg", "Name an empty or a new directory"),
    (another_nodes, "belongs to node 'n7'", "Start the node as 'n7'"),
    (damaged, "node.json is damaged", "Restore node.json from a backup"),
    (newer, "format 99 is newer", "Run the newer version of coterie"),
    (damaged_log, "To repair it", "remove this server from the quorum"),
]


@pytest.mark.parametrize(("make", "reason", "advice"), DIRECTORIES, ids=[getattr(m, "__name__", "?") for m, *_ in DIRECTORIES])
def test_an_unusable_data_directory_is_refused_and_left_unchanged(
    tmp_path: Path, make: Callable[[Path], Path], reason: str, advice: str, nothing_left: None
) -> None:
    directory = make(tmp_path)
    before = contents(directory)
    chosen = settings(directory)
    with pytest.raises(StorageError, match=re.escape(reason)):
        ClusterSupervisor.start(Config(node_id="n1", bootstrap=True, **chosen))
    said = refused("--id", "n1", "--bootstrap", *flags(chosen))
    assert reason in said and str(directory) in said and advice in said, said
    assert contents(directory) == before, "a refused directory is unchanged"
    works(Config(node_id="n1", bootstrap=True, **(chosen | {"data_dir": str(tmp_path / "new")})))


def contents(directory: Path) -> dict[str, bytes]:
    if not directory.is_dir():
        return {}
    return {str(p): p.read_bytes() for p in sorted(directory.rglob("*")) if p.is_file() and p.name not in ("LOCK", "lock.mdb")}


@pytest.mark.skipif(os.geteuid() == 0, reason="root may write everywhere")
def test_a_data_directory_without_write_permission_is_refused(tmp_path: Path) -> None:
    (tmp_path / "closed").mkdir(mode=0o500)
    assert "is not writable" in refused("--id", "n1", "--bootstrap", *flags(settings(tmp_path / "closed" / "n1")))


def test_a_second_process_cannot_use_the_same_data_directory(tmp_path: Path) -> None:
    first = ForkedNode(CLI, "run", "--id", "n1", "--bootstrap", *flags(settings(tmp_path / "n1")))
    try:
        first.wait_line("node n1 is running")
        said = refused("--id", "n1", "--bootstrap", *flags(settings(tmp_path / "n1")))
        assert f"in use by process {first.process.pid}" in said
        with pytest.raises(StorageError, match=f"in use by process {first.process.pid}"):
            ClusterSupervisor.start(Config(node_id="n1", bootstrap=True, isolation="thread", **settings(tmp_path / "n1")))
    finally:
        assert first.stop() == 0, first.text


def test_a_second_node_in_the_same_process_cannot_use_the_same_data_directory(tmp_path: Path, nothing_left: None) -> None:
    first = ClusterSupervisor.start(Config(node_id="n1", bootstrap=True, isolation="thread", **settings(tmp_path / "n1")))
    try:
        with pytest.raises(StorageError, match=f"in use by process {os.getpid()}"):
            ClusterSupervisor.start(Config(node_id="n1", bootstrap=True, isolation="thread", **settings(tmp_path / "n1")))
        assert first.ask(Status()).answered_by == "n1"
    finally:
        first.stop()


def test_the_start_raises_the_error_of_an_actor_that_failed_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nothing_left: None
) -> None:
    def ends(self: RaftActor) -> None:
        raise StorageError("the disk is gone")

    monkeypatch.setattr(RaftActor, "flush", ends)
    with pytest.raises(StorageError, match="the disk is gone"):
        ClusterSupervisor.start(Config(node_id="n1", bootstrap=True, isolation="thread", **settings(tmp_path)))


def test_the_buffer_of_another_node_is_refused(tmp_path: Path, nothing_left: None) -> None:
    works(Config(node_id="n1", bootstrap=True, repl_buffer_dir=str(tmp_path / "buffer"), **settings(tmp_path / "n1")))
    with pytest.raises(StorageError, match="n1"):
        ClusterSupervisor.start(Config(node_id="n2", repl_buffer_dir=str(tmp_path / "buffer"), **settings(tmp_path / "n2")))


# -- options ----------------------------------------------------------------------------------------------------------------------

OPTIONS: list[tuple[list[str], str]] = [
    ([], "--id"),
    (["--id", "n1", "--bogus"], "--bogus"),
    (["--id", "n1", "stray"], "stray"),
    (["--id", ""], "--id"),
    (["--id", "n\n1"], "--id"),
    (["--id", "x" * 129], "--id"),
    (["--id", "n1", "--raft-addr", "nowhere"], "--raft-addr='nowhere'"),
    (["--id", "n1", "--raft-addr", "127.0.0.1:70000"], "--raft-addr"),
    (["--id", "n1", "--mem-bind", "1.2.3.4"], "--mem-bind"),
    (["--id", "n1", "--mem-adv", "x y:1"], "--mem-adv"),
    (["--id", "n1", "--mgmt-addr", "::1:80"], "--mgmt-addr"),
    (["--id", "n1", "--mgmt-proto", "ftp"], "--mgmt-proto"),
    (["--id", "n1", "--join", "127.0.0.1"], "--join"),
    (["--id", "n1", "--join", ":7946"], "--join"),
    (["--id", "n1", "--disc-refresh", "soon"], "--disc-refresh='soon'"),
    (["--id", "n1", "--disc-refresh", "-5s"], "--disc-refresh"),
    (["--id", "n1", "--dns-port", "x"], "--dns-port"),
    (["--id", "n1", "--dns-port", "99999"], "--dns-port"),
    (["--id", "n1", "--discovery", "dns"], "--discovery"),
    (["--id", "n1", "--discovery", "file"], "--discovery"),
    (["--id", "n1", "--discovery", "magic"], "--discovery"),
    (["--id", "n1", "--dns-names", "a.b"], "--dns-names"),
    (["--id", "n1", "--file-path", "seeds"], "--file-path"),
    (["--id", "n1", "--file-env", "SEEDS"], "--file-env"),
    (["--id", "n1", "--tls-enable"], "--tls-enable"),
    (["--id", "n1", "--tls-ca", "ca.pem"], "--tls-ca"),
    (["--id", "n1", "--tls-cert", "c.pem"], "--tls-cert"),
    (["--id", "n1", "--tls-key", "k.pem"], "--tls-key"),
    (["--id", "n1", "--tls-server-name", "n"], "--tls-server-name"),
    (["--id", "n1", "--tls-skip-verify"], "--tls-skip-verify"),
    (["--id", "n1", "--log-level", "loud"], "--log-level"),
]


def test_the_command_reports_an_invalid_option_in_one_line_with_its_name(capfd: pytest.CaptureFixture[str]) -> None:
    from coterie import cli  # in this process: one command per case would take half a minute

    for arguments, named in OPTIONS:
        with pytest.raises(SystemExit) as ended:
            cli.main(["run", *arguments])
        out, err = capfd.readouterr()
        assert (ended.value.code, out) == (2, ""), arguments
        assert re.fullmatch(r"coterie: [^\n]+\n", err) and named in err, (arguments, err)


def test_the_command_exits_with_2_on_invalid_options() -> None:
    assert "--id" in refused(code=2)
    assert "--tls-enable" in refused("--id", "n1", "--tls-enable", code=2)
    assert "grpc_addr" in refused("--id", "n1", "--in-memory", "--mgmt-addr", "127.0.0.1:65535", code=2)


def test_the_start_fails_without_its_certificate_but_may_succeed_later(tmp_path: Path) -> None:
    """A certificate agent may write the files after the first start of the node."""
    absent = str(tmp_path / "n1.pem")
    with pytest.raises(ConfigError, match="tls_cert"):
        ClusterSupervisor.start(Config(node_id="n1", tls_enable=True, tls_cert=absent, tls_key=absent, **settings(tmp_path / "n1")))
    tls = ("--tls-enable", "--tls-cert", absent, "--tls-key", absent)
    assert absent in refused("--id", "n1", *tls, *flags(settings(tmp_path / "n1")))


def test_an_invalid_setting_raises_config_error_before_anything_is_opened(tmp_path: Path, nothing_left: None) -> None:
    for field, value in (("raft_addr", "x"), ("repl_retry", "soon"), ("node_id", ""), ("tls_enable", True), ("discovery_kind", "dns")):
        with pytest.raises(ConfigError, match=field) as raised:
            Config(**({"node_id": "n1", "data_dir": str(tmp_path / "n1")} | {field: value}))
        assert isinstance(raised.value, CoterieError)
        assert isinstance(raised.value, ValueError)
        assert repr(value) in str(raised.value)
    assert not (tmp_path / "n1").exists()
    for wrong in ((), ("n1",), (Config(node_id="n1"), 2)):
        with pytest.raises(TypeError, match="takes one argument, a Config"):
            ClusterSupervisor.start(*wrong)


def test_ports_and_data_directory_are_free_after_each_of_several_starts(tmp_path: Path, nothing_left: None) -> None:
    chosen = settings(tmp_path / "n1")
    for expected in (1, 2, 3):
        node = ClusterSupervisor.start(Config(node_id="n1", bootstrap=True, **chosen))
        eventually(lambda node=node: node.ask(Status()).leader_id == "n1", "the node leads", within=10)
        assert node.ask(Publish("t", b"d")).seq == expected
        node.stop()
    for setting in ("raft_addr", "mem_bind", "mgmt_addr"):
        with listener_or_none(chosen[setting]) as free:
            assert free, setting


@contextlib.contextmanager
def listener_or_none(address: str) -> Iterator[bool]:
    host, _, port = address.rpartition(":")
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            sock.bind((host, int(port)))
            yield True
        except OSError as error:
            assert error.errno == errno.EADDRINUSE
            yield False

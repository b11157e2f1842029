"""`-`, pipes and devices in the place of a file."""

import contextlib
import io
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from coterie.cli import streams
from coterie.cli.data import read_argument
from coterie.transport.tokens import line_of
from tests.support.cores.stored import make

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_readers")]


@pytest.fixture(autouse=True)
def stopped(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    make(tmp_path / "n1")


def piped(*arguments, data=b"", stdout=subprocess.PIPE, stderr=subprocess.PIPE):
    return subprocess.run([sys.executable, "-m", "coterie.cli", *arguments], input=data, stdout=stdout, stderr=stderr, check=False)


def test_a_backup_passes_through_the_standard_streams(tmp_path):
    sent = piped("backup", "n1", "-")
    assert (sent.returncode, json.loads(sent.stderr.splitlines()[-1])["bytes"]) == (0, len(sent.stdout))
    assert not (tmp_path / "-").exists()
    assert json.loads(piped("check", "-", data=sent.stdout[:-1]).stdout)["sound"] is False
    assert json.loads(piped("restore", "-", "new", data=sent.stdout).stdout)["records"] == 33


def test_a_backup_is_refused_if_its_report_would_damage_it():
    sent = piped("backup", "n1", "-", stderr=subprocess.STDOUT)
    assert sent.returncode == 2 and b"2>&1" in sent.stdout
    assert piped("backup", "n1", "-", stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT).returncode == 0


def test_a_named_pipe_is_not_replaced(tmp_path, clusterctl):
    os.mkfifo("pipe")
    with subprocess.Popen(["timeout", "100", "cp", "pipe", "./-"]):
        assert clusterctl("backup", "n1", "pipe", "--force")[:2] == (0, "")
    assert (tmp_path / "pipe").is_fifo()
    assert clusterctl("check", "./-")[0] == 0


def test_a_link_to_an_open_file_is_not_replaced(tmp_path, clusterctl):
    with (tmp_path / "file").open("wb") as file:
        (tmp_path / "link").symlink_to(f"/dev/fd/{file.fileno()}")
        assert clusterctl("backup", "n1", "link", "--force")[:2] == (0, "")
    assert clusterctl("check", "file")[0] == 0


def test_a_backup_fails_if_its_reader_has_gone():
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as pipe:
        sent = piped("backup", "n1", "-", stdout=pipe)
    assert sent.returncode == 2 and b"Broken pipe" in sent.stderr


@pytest.mark.parametrize("command", ["backup n1", "check"])
def test_a_terminal_is_refused(clusterctl, command):
    master, terminal = os.openpty()
    with os.fdopen(master), os.fdopen(terminal):
        code, _, error = clusterctl(*command.split(), os.ttyname(terminal))
    assert code == 2 and "terminal" in error


def test_a_token_has_standard_output_to_itself():
    made = piped("token", "read", "-")
    assert made.stderr.decode().strip() == line_of("read", made.stdout.decode().strip())


@pytest.mark.parametrize(
    "command", ["backup - file", "restore file -", "restore - new --peers -", "compact -", "tls export out --secret-file -"]
)
def test_a_dash_is_refused_where_no_stream_can_work(clusterctl, command):
    code, _, error = clusterctl(*command.split())
    assert code == 2 and "standard input" in error


class SlowPipe(io.FileIO):
    """A non-blocking pipe whose other end acts only after a read or a write has come too early."""

    def __init__(self, descriptor, mode, act):
        os.set_blocking(descriptor, False)
        super().__init__(descriptor, mode)
        self.act = act

    def readinto(self, buffer):
        if (count := super().readinto(buffer)) is None:
            self.act()
        return count


@contextlib.contextmanager
def slow_input(monkeypatch, data):
    reading, writing = os.pipe()
    source = io.BytesIO(data)
    with io.FileIO(writing, "w") as sender:
        pipe = SlowPipe(reading, "r", lambda: sender.write(source.read(5)) or sender.close())
        with io.TextIOWrapper(io.BufferedReader(pipe)) as stdin:
            monkeypatch.setattr(sys, "stdin", stdin)
            yield
            assert not os.get_blocking(reading), "other processes share this flag"


def test_a_backup_is_sound_through_a_non_blocking_standard_input(clusterctl, monkeypatch):
    with slow_input(monkeypatch, piped("backup", "n1", "-").stdout):
        code, out, error = clusterctl("check", "-")
    assert code == 0, out + error


def test_data_comes_whole_through_a_non_blocking_standard_input(monkeypatch):
    with slow_input(monkeypatch, b"more than one piece"):
        assert read_argument("-") == b"more than one piece"


def test_a_stream_comes_whole_through_a_non_blocking_standard_output():
    script = (
        "import os; from coterie.cli import streams; os.set_blocking(1, False)\nwith streams.writing('-') as out: out.write(bytes(8 << 20))"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, check=False)
    assert (done.returncode, len(done.stdout)) == (0, 8 << 20), done.stderr


def test_all_output_arrives_through_a_non_blocking_pipe():
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    with os.fdopen(reading, "rb") as reader, ThreadPoolExecutor() as pool:
        with os.fdopen(writing, "w") as output:
            arrived = pool.submit(reader.read)
            print("x" * (1 << 22), file=streams.waiting(output), flush=True)
        assert len(arrived.result()) == (1 << 22) + 1

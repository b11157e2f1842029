"""The forwarder of docs/reference/outgrow.md, against a real NATS server."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import nats
import pytest

from coterie import Cluster
from tests.guides.page import blocks
from tests.guides.shell import ROOT
from tests.support.ports import free_port
from tests.support.processes.commands import Program
from tests.support.waiting import eventually

NATS_SERVER = shutil.which("nats-server", path=f"{os.environ['PATH']}:/usr/sbin")
WAIT = 90.0
pytestmark = pytest.mark.skipif(NATS_SERVER is None, reason="nats-server is not installed")

# Runs the page's program, and reports each acknowledgement. After that of the record in the argument, it dies before the function returns.
OBSERVED = """
import asyncio, os, signal, sys
import forward

publish = forward.stream.publish

async def observed(subject, data, **options):
    answer = await publish(subject, data, **options)
    print("duplicate" if answer.duplicate else "stored", data.decode(), flush=True)
    if data.decode() == sys.argv[1]:
        os.kill(os.getpid(), signal.SIGKILL)
    return answer

forward.stream.publish = observed
asyncio.run(forward.main())
"""


class Setup:
    """A NATS server, a node, and forwarders that share it."""

    def __init__(self, directory: Path, stack: contextlib.ExitStack) -> None:
        self._directory, self._stack, self._port = directory, stack, free_port()
        self.url = f"nats://127.0.0.1:{self._port}"
        (program,) = (block for block in blocks(ROOT / "docs/reference/outgrow.md") if block.title)
        (directory / program.title).write_text(program.text)
        self.nats = self.start_nats()
        self.cluster = stack.enter_context(Cluster.from_env(request_timeout=WAIT))

    def _start(self, *command: str) -> Program:
        program = Program(*command, cwd=self._directory)
        self._stack.callback(program.kill)
        return program

    def start_nats(self) -> Program:
        store = str(self._directory / "nats")
        server = self._start(str(NATS_SERVER), "--jetstream", "--addr", "127.0.0.1", "--port", str(self._port), "--store_dir", store)
        server.wait_line("Server is ready", WAIT)
        return server

    def forwarder(self, dies_after: str = "") -> Program:
        variables = (f"NATS_URL={self.url}", f"COTERIE_REQUEST_TIMEOUT={WAIT}")
        return self._start("env", *variables, sys.executable, "-c", OBSERVED, dies_after)

    def publish(self, numbers: range) -> None:
        self.cluster.publish_many("orders.created", [b"%d" % number for number in numbers])

    def in_the_stream(self) -> list[int]:
        async def read() -> list[int]:
            async with await nats.connect(self.url, connect_timeout=30) as connection:
                stream = connection.jetstream(timeout=WAIT)
                last = (await stream.stream_info("ORDERS")).state.last_seq
                return [int((await stream.get_msg("ORDERS", seq)).data) for seq in range(1, last + 1)]

        return asyncio.run(read())


@pytest.fixture
def setup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Setup]:
    monkeypatch.chdir(tmp_path)
    with contextlib.ExitStack() as stack:
        yield Setup(tmp_path, stack)


def test_a_crash_between_the_publish_and_the_stored_position_loses_and_repeats_nothing(setup: Setup) -> None:
    setup.publish(range(1, 21))
    first = setup.forwarder(dies_after="7")
    assert first.process.wait(WAIT) == -signal.SIGKILL, first.text
    assert setup.in_the_stream() == list(range(1, 8))

    setup.publish(range(21, 31))
    second = setup.forwarder()
    second.wait_line(lambda line: line in ("stored 30", "duplicate 30"), WAIT)
    assert "duplicate 7" in second.text, "the position was not stored, so the record was sent again"
    assert setup.in_the_stream() == list(range(1, 31))


@pytest.mark.long
def test_records_wait_while_nats_is_down(setup: Setup) -> None:
    forwarder = setup.forwarder()
    setup.publish(range(1, 6))
    forwarder.wait_line(lambda line: line in ("stored 5", "duplicate 5"), WAIT)
    setup.nats.stop(signal.SIGINT)
    setup.publish(range(6, 11))
    eventually(lambda: any(row.seq == 6 and row.attempts >= 2 for row in setup.cluster.status().failing), within=WAIT)
    setup.start_nats()
    forwarder.wait_line(lambda line: line in ("stored 10", "duplicate 10"), WAIT)
    assert setup.in_the_stream() == list(range(1, 11))
    assert not setup.cluster.dead_letters().letters

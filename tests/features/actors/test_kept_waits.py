"""Histories, traces, backups, repairs and full disks know waiting calls on a real node."""

import contextlib
import json
import os
from types import SimpleNamespace
from typing import Literal

import pytest
from click.testing import CliRunner
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import StatusCode

from coterie import DiskFull
from coterie.actors.tracing import TRACING
from coterie.cli import maintenance
from coterie.node.maintenance.salvage.waits import NO_OUTCOME
from coterie.state.commits import FIRST_WEIGHT
from coterie.state.durable.journals import Journals
from coterie.testing import LocalCluster
from tests.support.cores.salvaging import damage
from tests.support.cores.stored import rows
from tests.support.waiting import TIMEOUT, eventually
from tests.support.waiting_calls import World, order

pytestmark = pytest.mark.ci
FREE = 16 << 20  # These free bytes are less than the reserve of a disk.
Size = Literal["small", "large"]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalCluster(1, directory=tmp_path_factory.mktemp("waits"), request_timeout=TIMEOUT) as cluster:
        yield cluster["n1"]


@pytest.fixture(params=["plain", "async"])
def world(request, node):
    return World(node, request.param == "async")


@pytest.fixture
def spans(monkeypatch):
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    with monkeypatch.context() as patch:
        patch.setattr(trace, "get_tracer_provider", lambda: provider)
        TRACING.refresh()
        yield lambda name: eventually(lambda: [each for each in exporter.get_finished_spans() if each.name == name])
    TRACING.refresh()


def history_of(world):
    return world.node.actor_operator(world.name).history()["records"]


@pytest.mark.parametrize("options", [{"history": "1h"}, {}], ids=["history", "none"])
def test_leaving_is_no_attempt_and_no_error(world, spans, options):
    errors = []

    @world.node.around_actor
    def note_errors(run):
        try:
            yield
        except Exception as error:
            errors.append(error)
            raise

    world.start(order, **options)
    reply = world.submit()
    world.wait_until_left()
    assert [(each.status.status_code, each.events) for each in spans(f"actor {world.name}")] == [(StatusCode.UNSET, ())]
    world.address().signal("approval", True)
    assert reply.get() == "True"
    records = [
        ([each["outcome"] for each in record["attempts"]], [(each["name"], each["outcome"], each["earlier"]) for each in record["steps"]])
        for record in history_of(world)
    ]
    steps = [("hold", "succeeded", False), ("approval", "signalled", False), ("capture", "succeeded", False)]
    assert records == ([(["succeeded"], steps)] if options else [])
    assert errors == []


def test_the_record_of_a_dropped_signal_has_no_value_without_a_history(world):
    async def story(call):
        return await call.wait_for("size", Size)

    world.start(story, unfit="letter")
    reply = world.submit()
    world.wait_until_left()
    world.address().signal("size", "private")
    world.wait_until_left(times=2)
    world.address().signal("size", "small")
    assert reply.get() == "small"
    records = history_of(world)
    assert [[each["outcome"] for each in record["steps"]] for record in records] == [["dropped", "signalled"], ["dropped", "waiting"]]
    assert "private" not in str(records)


def run(command, *arguments):
    done = CliRunner().invoke(command, [*map(str, arguments), "--output", "json"], catch_exceptions=False)
    return json.loads(done.stdout)


def continued(before, cluster):
    """Return a world that has the actor of another one."""
    after = World(cluster["n1"], is_async=False)
    after.name = before.name
    return after


def test_a_waiting_call_outlasts_a_backup_a_restore_and_a_recovery(tmp_path):
    with LocalCluster(1, directory=tmp_path / "old", request_timeout=TIMEOUT) as cluster:
        before = World(cluster["n1"], is_async=False)
        before.start(order)
        for key in ("ada", "bob"):
            before.send(key)
            before.wait_until_left(key)
        # A node stores its rows only once enough of them have changed.
        cluster.store("ballast", bytes).put("first", bytes(FIRST_WEIGHT))
    assert run(maintenance.backup, tmp_path / "old/n1", tmp_path / "backup")["actors"]["waiting_calls"] == 2
    path = tmp_path / "new/n1"
    restored = run(maintenance.restore, tmp_path / "backup", path, "--id", "n1", "--raft-addr", "127.0.0.1:9520")
    assert (restored["actors"]["waiting_calls"], restored["actors"]["due_calls"]) == (2, 0)
    with LocalCluster(1, directory=path.parent, request_timeout=TIMEOUT) as cluster:
        after = continued(before, cluster)
        after.start(order)
        assert after.address("ada").signal("approval", True) == "stored"
        eventually(lambda: after.status.waiting == 1)
        assert after.done == ["capture"]
    assert run(maintenance.check, path)["sound"]
    [table] = [name for name in ("rows 0", "rows 1") if rows(path, "buffer", name)]
    damage(path, b"wO", table=table)
    assert not run(maintenance.check, path)["sound"]
    assert run(maintenance.recover, path, "--alone")["lost"] == []
    with LocalCluster(1, directory=path.parent, request_timeout=TIMEOUT) as cluster:
        after = continued(before, cluster)
        after.start(order)
        assert after.address("bob").signal("approval", True) == "stored"
        eventually(lambda: after.status.waiting == 0)
        assert after.done == ["capture"]


def test_a_method_never_sees_an_outcome_that_a_recovery_has_lost(world, monkeypatch):
    async def story(call):
        with contextlib.suppress(Exception):
            await call.wait_for("approval", timeout=0)
        await call.step("release")

    end_wait = Journals.end_wait
    monkeypatch.setattr(Journals, "end_wait", lambda *arguments: end_wait(*arguments[:-1], NO_OUTCOME))
    world.start(story, backoff=0.01)
    world.send()
    eventually(lambda: world.status.stuck_keys and "has destroyed the outcome" in (world.status.last_error or ""))
    assert world.done == []


def test_no_wait_times_out_while_a_full_disk_refuses_its_signal(tmp_path, monkeypatch):
    async def story(call):
        return await (call.wait_for("approval", timeout="4s") if call.key == "ada" else call.sleep("nap", "4s"))

    def leave_free(size):
        def full(path):
            real = statvfs(path)
            return SimpleNamespace(f_frsize=real.f_frsize, f_blocks=real.f_blocks, f_bavail=size // real.f_frsize)

        monkeypatch.setattr(os, "statvfs", full)

    def is_refused(send, *arguments):
        try:
            send(*arguments)
        except DiskFull as error:
            return "disk" in str(error)
        return False

    statvfs = os.statvfs
    with LocalCluster(1, directory=tmp_path, request_timeout=TIMEOUT, disk_reserve=4 * FREE) as cluster:
        waiting = World(cluster["n1"], is_async=False)
        waiting.start(story)
        signal = waiting.address().signal
        reply = waiting.submit()
        waiting.wait_until_left()
        sleep = waiting.submit("bob")
        waiting.wait_until_left("bob")
        leave_free(FREE)
        eventually(lambda: is_refused(signal, "comment", "soon"))
        assert sleep.get() == "None"  # This sleep has begun after the wait, so the timeout is overdue.
        assert is_refused(signal, "approval", True)
        leave_free(3 * FREE)
        eventually(lambda: not is_refused(signal, "approval", True))
        assert reply.get() == "True"
        assert is_refused(waiting.send, "eve")

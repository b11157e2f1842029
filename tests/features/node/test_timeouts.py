"""Each call and each command ends by its own timeout while the node hangs.

`request_timeout` is an hour, so a call that ignores its own timeout never ends. All rows wait at the same time.
"""

import contextlib
import os
import signal
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial

import click
import pytest

from coterie import Cluster, Indeterminate, LockTimeout, NoQuorum, Unreachable, adapters
from coterie.cli import commands
from coterie.limits import FixedWindowStorage
from coterie.node.ipc.launch import lock_directory, unlock
from tests.support.processes.nodes import node_of, pause_process
from tests.support.processes.services import ALONE
from tests.support.waiting import TIMEOUT

pytestmark = pytest.mark.usefixtures("forked_nodes")

BRIEF = 0.2
NO_ANSWER = NoQuorum, Indeterminate, Unreachable, LockTimeout

CALLS = {
    "publish": lambda c: partial(c.publish, "orders", 1),
    "publish_many": lambda c: partial(c.publish_many, "orders", [1]),
    "broadcast": lambda c: partial(c.broadcast, "room", 1),
    "apply": lambda c: partial(c.apply, "op"),
    "write": lambda c: partial(c.write, "op"),
    "read": lambda c: partial(c.read, "op"),
    "status": lambda c: c.status,
    "join": lambda c: partial(c.join, "n2"),
    "leave": lambda c: partial(c.leave, "n2"),
    "transfer": lambda c: c.transfer,
    "delete_topics": lambda c: partial(c.delete_topics, "old"),
    "set_retention": lambda c: partial(c.set_retention, "old"),
    "dead_letters": lambda c: c.dead_letters,
    "requeue": lambda c: partial(c.requeue, 1),
    "actor.ask": lambda c: partial(c.actor_named("till").ask, 1),
    "actor.tell": lambda c: partial(c.actor_named("till").tell, 1),
    "map.get": lambda c: partial(c.map("flags").get, "key"),
    "map.put": lambda c: partial(c.map("flags").put, "key", 1),
    "map.delete": lambda c: partial(c.map("flags").delete, "key"),
    "map.keys": lambda c: c.map("flags").keys,
    "map.items": lambda c: c.map("flags").items,
    "cache.get": lambda c: partial(c.cache("pages").get, "key"),
    "cache.ttl": lambda c: partial(c.cache("pages").ttl, "key"),
    "cache.put": lambda c: partial(c.cache("pages").put, "key", 1),
    "cache.add": lambda c: partial(c.cache("pages").add, "key", 1),
    "cache.incr": lambda c: partial(c.cache("pages").incr, "key"),
    "cache.delete": lambda c: partial(c.cache("pages").delete, "key"),
    "cache.clear": lambda c: c.cache("pages").clear,
    "store.get_many": lambda c: partial(c.store("results").get_many, ["key"]),
    "store.wait": lambda c: partial(c.store("results").wait, "key"),
    "task.result": lambda c: c.task_result("id").result,
    "lock": lambda c: lambda timeout: c.lock("billing", wait=timeout).__enter__(),
    "limiter": lambda _: lambda timeout: FixedWindowStorage(socket_timeout=timeout).incr("key", 60),
}
MISSES = {"cache.get", "cache.ttl"}


def command_lines(group, home, path=()):
    """Yield a valid line for each command that has --timeout."""
    special = {
        "actors accept": ["cart", "--path", "3f9c01b27a64"],
        "actors cancel": ["cart", "--message-id", "1"],
        "actors import": ["cart", str(home / "keys.jsonl")],
        "actors replace": ["till", str(home / "state.json")],
        "actors rows": ["cart", "orders", "--key", "1"],
        "actors signal": ["cart", "approval", "true", "--message-id", "1"],
        "actors trim": ["cart", "orders", "--key", "1", "--before", "1"],
        "backup": [str(home / "backup")],
        "join": ["--id", "n2"],
        "leave": ["--id", "n2"],
        "numbers accept": ["actor", "cart", "3fa9c1d2"],
        "probe": ["ready"],
        "publish": ["orders", "1"],
        "topics retain": ["old", "--records", "1"],
        **{f"tasks {action}": ["1"] for action in ("cancel", "delete", "pause", "resume", "retry")},
    }
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        words = (*path, name)
        if name != "ui" and any(each.name == "timeout" for each in command.params):  # `ui` serves until Ctrl-C
            yield [*words, *special.get(" ".join(words), ["1" for each in command.params if each.required])]
        if isinstance(command, click.Group):
            yield from command_lines(command, home, words)


@contextlib.contextmanager
def hanging(directory):
    pause_process(node := node_of(directory))
    try:
        yield
    finally:
        os.kill(node, signal.SIGCONT)


def test_every_timeout_holds_while_the_node_hangs(directory, tmp_path, monkeypatch):
    for limit in "choice.LOCAL_TIMEOUT", "state.LOCAL_TIMEOUT", "cluster.EVENT_TIMEOUT":
        monkeypatch.setattr(f"coterie.cli.{limit}", 3600.0)
    (tmp_path / "state.json").write_text("{}")
    (tmp_path / "keys.jsonl").write_text('{"key": "ada", "state": 1}')
    settings = {**ALONE, "data_dir": directory, "request_timeout": "1h"}
    with Cluster(**settings) as connected, contextlib.ExitStack() as stack:
        connected.publish("orders", 0)
        new = Cluster(**settings, worker=False)
        stack.callback(new.stop)
        adapters.use(new)
        stack.callback(adapters.use, None)
        rows = {
            (name, when): partial(call(cluster), timeout=BRIEF)
            for name, call in CALLS.items()
            for when, cluster in (("first", new), ("later", connected))
        }
        run = partial(commands.main, prog_name="coterie", standalone_mode=False)
        rows["lock", "--data"] = partial(run, ["lock", "billing", "--wait", "0", "--data", str(directory), "--", "true"])
        for flag, node in ("--data", str(directory)), ("--addr", connected.ref.addresses()["http"]):
            for line in command_lines(commands, tmp_path):
                rows[" ".join(line), flag] = partial(run, [*line, flag, node, "--timeout", str(BRIEF)])

        with ThreadPoolExecutor(len(rows)) as threads, hanging(directory):
            ends = {row: threads.submit(call) for row, call in rows.items()}
            wait(ends.values(), TIMEOUT)
            assert [row for row, end in ends.items() if not end.done()] == []

    assert {row: end.exception() for row, end in ends.items() if not reports_the_hang(*row, end)} == {}


def reports_the_hang(name, how, end):
    if name in MISSES:
        return end.result() is None
    if how.startswith("--"):
        return any(text in str(end.exception()) for text in ("no answer within", "did not answer", "accepts no connection"))
    return isinstance(end.exception(), NO_ANSWER)


def test_a_first_call_waits_for_a_node_that_is_starting(directory):
    with Cluster(**ALONE, data_dir=directory) as first, contextlib.ExitStack() as stack, ThreadPoolExecutor() as threads:
        first.publish("orders", 0)
        new = Cluster(**ALONE, data_dir=directory, request_timeout="1h", worker=False)
        stack.callback(new.stop)
        stack.callback(unlock, lock_directory(directory))  # as each start does
        with hanging(directory):
            status = threads.submit(new.status, local=True, timeout=1)
            with pytest.raises(Indeterminate):
                first.publish("orders", 1, timeout=1.5)  # it outlasts the other timeout
        assert status.result(TIMEOUT).answered_by == "n1"

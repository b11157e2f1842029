"""Names, error texts and payloads of users can't control a terminal or forge a line of the log."""

from __future__ import annotations

import json
import logging
import signal
from dataclasses import dataclass

import pytest

from coterie import Cluster
from coterie.logs import JsonFormatter, TextFormatter
from coterie.testing import LocalCluster
from tests.support.processes.commands import CLUSTERCTL, Program
from tests.support.waiting import eventually

HOSTILE = "\x1b[2J\x9b\u200f\u202e\nforged"
SHOWN = r"\x1b[2J\x9b\u200f\u202e\nforged"
PERSIAN = "می\u200cشود"  # its joiner is ordinary text


@pytest.fixture(scope="module")
def node():
    with LocalCluster(1, repl_attempts=1) as cluster:
        node = cluster["n1"]

        @node.on("t*", each="node", name="fails on t*", strict=False)
        def fails(data: bytes):
            raise ValueError("bad" + HOSTILE)

        @node.job(every="1h", name="job" + HOSTILE)
        def job():
            pass

        node.publish("t" + HOSTILE, b"1")
        node.store("store" + HOSTILE).put("key", 1)
        node.map("map" + HOSTILE).put("key" + HOSTILE, [HOSTILE, PERSIAN])
        eventually(lambda: node.dead_letters().letters and node.status().jobs)
        with node.lock("lock" + HOSTILE, ttl=600):
            yield node


@pytest.mark.parametrize(
    "words",
    [
        ["status"],
        ["status", "--watch", "1s", "--count", "1"],
        ["topics"],
        ["jobs"],
        ["locks"],
        ["stores"],
        ["dead-letters"],
        ["map", "list"],
        ["map", "list", "map" + HOSTILE],
        ["map", "put", "other", "key" + HOSTILE, "1"],
        ["subscribe", "t*", "--from", "1", "--count", "1"],
    ],
    ids=lambda words: ascii(" ".join(words[:3])),
)
def test_commands_show_control_characters_as_escapes(node, clusterctl, words, monkeypatch):
    monkeypatch.setenv("COLUMNS", "400")
    for output in ("table", "json"):
        ran = clusterctl(*words, "--addr", str(node.ref.addresses()["http"]), "--output", output)
        assert not set(ran.out + ran.err) & set("\x1b\x9b\u202e") and "\nforged" not in ran.out
        assert output == "json" or SHOWN in ran.out


def test_a_watch_of_a_map_is_escaped(node):
    program = Program(CLUSTERCTL, "map", "watch", "map" + HOSTILE, "--output", "table", "--addr", str(node.ref.addresses()["http"]))
    program.wait_line("revision")
    assert program.stop(signal.SIGINT) == 0
    assert "key" + SHOWN in program.text and "\x1b" not in program.text


def test_a_value_is_printed_as_the_same_json(node, clusterctl):
    ran = clusterctl("map", "get", "map" + HOSTILE, "key" + HOSTILE, "--addr", str(node.ref.addresses()["http"]), "--output", "table")
    assert json.loads(ran.out) == [HOSTILE, PERSIAN] and PERSIAN in ran.out and "\x9b" not in ran.out


def test_an_error_of_a_command_is_escaped(node, clusterctl):
    ran = clusterctl("map", "get", "absent\x1b[2J", "key", "--addr", str(node.ref.addresses()["http"]))
    assert ran.err == "coterie: map absent\\x1b[2J: there is no key 'key'\n"


@dataclass
class Order:
    number: int


def is_harmless(text):
    """Return whether a formatted record has no control characters, and only one line that starts at the margin."""
    return not set(text) & set("\x1b\x9b\u202e\r") and all(line.startswith("    ") for line in text.split("\n")[1:])


def test_the_log_has_no_forged_lines_and_no_payloads_with_any_formatter(caplog, tmp_path):
    addresses = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    cluster = Cluster(node_id="n1", bootstrap=True, data_dir=tmp_path, repl_attempts=1, **addresses)

    @cluster.on("t*", each="node", name="fails on t*", strict=False)
    def fails(data: bytes):
        raise ValueError("bad" + HOSTILE)

    @cluster.on("orders", each="node", name="book on orders")
    def book(order: Order):
        pass

    with cluster:
        cluster.publish("t" + HOSTILE, b"1")
        cluster.publish("orders", {"card": "PRIVATE"})
        cluster.map("settings").put("db", {"password": "PRIVATE"})
        assert "db" in cluster.map("settings", Order).view
        eventually(lambda: all(text in caplog.text for text in ("ValueError: bad", "dead letter 1", "dead letter 2", "map 'settings'")))
    for formatter in (logging.Formatter(), TextFormatter(), JsonFormatter()):
        texts = [formatter.format(record) for record in caplog.records]
        assert all(map(is_harmless, texts)) and "PRIVATE" not in "".join(texts)
    assert "bad" + SHOWN in caplog.text


def test_the_formatters_escape_the_records_of_the_application():
    error = ValueError(HOSTILE)
    record = logging.LogRecord("shop", logging.ERROR, "shop.py", 1, "order %s", (HOSTILE,), (ValueError, error, None))
    text, line = TextFormatter().format(record), JsonFormatter().format(record)
    assert is_harmless(text) and text.endswith(f"shop: order {SHOWN}\n    ValueError: \\x1b[2J\\x9b\\u200f\\u202e\n    forged")
    assert is_harmless(line) and json.loads(line)["message"] == "order " + HOSTILE

"""Names, error texts and payloads of users can't control a terminal or forge a line of the log."""

from __future__ import annotations

import json
import signal

import pytest

from coterie.testing import LocalCluster
from tests.product.commands import CLUSTERCTL, Program
from tests.waiting import eventually

HOSTILE = "\x1b[2J\x9b\u202e\nforged"
SHOWN = r"\x1b[2J\x9b\u202e\nforged"
PERSIAN = "می\u200cشود"  # its joiner is ordinary text


@pytest.fixture(scope="module")
def node():
    with LocalCluster(1, repl_attempts=1) as cluster:
        node = cluster["n1"]

        @node.on("t*")
        def fails(data: bytes):
            raise ValueError("bad" + HOSTILE)

        @node.job(every="1h", name="job" + HOSTILE)
        def job():
            pass

        node.publish("t" + HOSTILE, b"1")
        node.map("map" + HOSTILE).put("key" + HOSTILE, [HOSTILE, PERSIAN])
        eventually(lambda: node.dead_letters().letters and node.status().jobs)
        with node.lock("lock" + HOSTILE, ttl=600):
            yield node


@pytest.mark.parametrize(
    "words",
    [
        ["status"],
        ["topics"],
        ["jobs"],
        ["locks"],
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
    assert ran.err == "clusterctl: map absent\\x1b[2J: there is no key 'key'\n"

"""A node continues from the data directory of an earlier version.

`tools/make_data_dir_used.py` wrote tests/data/data_dir_used on a little-endian 64-bit machine. Never regenerate it to make this test pass.
"""

from __future__ import annotations

import shutil
import struct
import sys
from pathlib import Path

import pytest

from coterie import IdConflict
from coterie.node.maintenance.check import inspect
from tests.support.waiting import eventually
from tools.make_data_dir_used import COMMANDS, HERE, MESSAGE_ID, RECORDS, SESSION, Sum, make, open_node

pytestmark = pytest.mark.usefixtures("forked_nodes")

TOTAL = sum(map(int, COMMANDS)) + 100


@pytest.fixture(params=["earlier version", "this version"])
def directory(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    if request.param == "this version":
        make(tmp_path / "n1")
    elif sys.byteorder != "little" or struct.calcsize("P") != 8:
        pytest.skip("the LMDB files need a little-endian 64-bit machine")
    else:
        shutil.copytree(HERE, tmp_path / "n1")
    return tmp_path / "n1"


def test_a_node_continues_from_the_data_directory_of_an_earlier_version(directory: Path, request: pytest.FixtureRequest) -> None:
    assert inspect(directory).findings == []
    handler = Sum.start()
    try:
        with open_node(directory, handler) as cluster:
            assert cluster.read("total", consistency="linearizable") == b"%d" % TOTAL, "the snapshot and the later commands"
            again = cluster.apply("add", COMMANDS[-1], session=SESSION, number=len(COMMANDS))
            assert again.result == b"%d" % sum(map(int, COMMANDS)), "the first result"
            assert cluster.apply("add", b"1").result == b"%d" % (TOTAL + 1)
            assert cluster.publish("orders", b"once", message_id=MESSAGE_ID).seq == len(RECORDS) + 1
            if request.node.callspec.params["directory"] == "this version":
                with pytest.raises(IdConflict):
                    cluster.publish("orders", b"twice", message_id=MESSAGE_ID)
            else:  # The id of an earlier version matches any data.
                assert cluster.publish("orders", b"twice", message_id=MESSAGE_ID).seq == len(RECORDS) + 1
            assert cluster.publish("orders", b"later").seq == len(RECORDS) + 2
            assert cluster.publish_many("many", [b"later"]).first_seq == len(RECORDS) + 1
            (letter,) = cluster.dead_letters().letters
            assert (letter.topic, letter.seq, letter.data, letter.attempts) == ("سفارش", 1, b"bad", 2)
            assert "a bad record" in letter.reason
            received = handler._actor_weakref().records
            eventually(lambda: len(received) == 2, "the new records are delivered", within=10)
            assert sorted(received) == [("many", b"later"), ("orders", b"later")], "no record is delivered again"
    finally:
        handler.stop()

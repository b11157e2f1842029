"""Known failures of storage in similar systems.

Files that are damaged or never shrink.
"""

from __future__ import annotations

import contextlib
import random
import re
from pathlib import Path

import httpx
import pytest

from coterie import Cluster, Config, HandlerActor, StorageError
from coterie.actors.buffer.contract import BufferWrite, KnownMessageId, StoredBatch
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.proto.raft_messages import COMMAND, LogEntry
from tests.support.ports import free_address
from tests.support.waiting import eventually

WAIT = 10.0
ADDRESSES = ("raft_addr", "mem_bind", "mgmt_addr")


class Notes(HandlerActor):
    def __init__(self):
        super().__init__()
        self.notes = []

    def handle_sync(self, topic, data):
        self.notes.append(data)

    def on_message(self, message):
        return list(self.notes)


def config(tmp_path, name, **more):
    return Config(
        **dict.fromkeys(ADDRESSES, "127.0.0.1:0")
        | {"node_id": name, "data_dir": tmp_path / name, "app_handlers": Notes, "isolation": "thread"}
        | more
    )


def flip_one_bit(path, where):
    """Flip a bit in every copy of `where` in the file.

    LMDB may have several copies of a page, and any of them may be current.
    """
    content = bytearray(path.read_bytes())
    at = content.find(where)
    assert at >= 0
    while at >= 0:
        content[at] ^= 1
        at = content.find(where, at + 1)
    path.write_bytes(content)


def delivered(cluster):
    return sum(topic.delivered for topic in cluster.status(local=True).topics)


def damage_log(path, records):
    flip_one_bit(path, records[-1])


def cut_log(path, records):
    path.write_bytes(path.read_bytes()[:-8192])


@pytest.mark.parametrize(
    ("part", "damage"),
    [("raft", damage_log), ("buffer", damage_log), ("raft", cut_log), ("buffer", cut_log)],
    ids=lambda what: str(what)[:15],
)
def test_a_damaged_file_is_detected_and_the_node_restores_its_data_from_its_peers(tmp_path, part, damage):
    """Jepsen on NATS 2.12.1: damage on one node lost data, or spread to the others.

    Here the node restarts by itself and restores everything. If its hard state is damaged, it refuses to start until it is emptied and added again.

    """
    records = [b"record %d of many" % number for number in range(20)]
    patient = dict.fromkeys(("lease_timeout", "heartbeat_timeout", "election_timeout"), 3.0)  # n1 leads, even on a busy machine
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(Cluster(config(tmp_path, "n1", bootstrap=True, **patient)))
        seed = first.ref.addresses()["gossip"]
        second = stack.enter_context(Cluster(config(tmp_path, "n2", seeds_csv=seed, **patient)))
        where = {address: free_address() for address in ADDRESSES}  # it returns with the same addresses
        settings = config(tmp_path, "n3", seeds_csv=seed, **where, **patient)
        with Cluster(settings) as third:
            first.join("n2", second.ref.addresses()["raft"])
            first.join("n3", third.ref.addresses()["raft"])
            for record in records:
                first.publish("t", record)
            eventually(lambda: delivered(third) == len(records), "n3 has all records", within=WAIT)
        damage(tmp_path / "n3" / part / "data.mdb", records)
        assert first.publish("t", b"while n3 is down").seq == len(records) + 1
        again = stack.enter_context(restart(settings, first))
        eventually(lambda: delivered(again) == delivered(second) == len(records) + 1, "n3 has restored all records", within=WAIT)
        assert stored(again) == stored(first) == stored(second)
        eventually(
            lambda: not any("does not vote" in warning for warning in again.status(local=True).warnings), "n3 votes again", within=WAIT
        )
        second.stop()
        assert first.publish("t", b"n3 counts", timeout=WAIT).seq == len(records) + 2


def restart(settings, leader):
    """Restart the node with its damaged directory.

    If it refuses, check the advice, rename the directory and add the node again.
    """
    directory = Path(settings.data_dir)
    try:
        again = Cluster(settings).start()
    except StorageError as error:
        assert re.search("(damaged|CORRUPTED|cannot be)(.|\n)*remove this server from the quorum", str(error)), error
        leader.leave("n3")
        directory.rename(directory.with_name("by hand"))
        again = Cluster(settings).start()
        leader.join("n3", again.ref.addresses()["raft"])
        print("by hand:", error)
    else:
        print("by itself:", sorted(path.name for path in directory.iterdir()))
    return again


def stored(cluster):
    supervisor = cluster.ref.actor
    buffer = supervisor._components.replication._buffer

    def all_there():  # the buffer is written shortly after the delivery
        topic = buffer.load().topics.get("t")
        return topic is not None and topic.next_seq == 22

    eventually(all_there, "the buffer has all records", within=WAIT)
    return [batch.data for batch in buffer.read("t", 1, 1 << 20, 100)]


def test_the_buffer_file_does_not_grow_while_trimmed_records_free_space(tmp_path):
    """vault #11072, boltdb #640: growing free lists and write amplification.

    Here a topic of constant size is overwritten many times.
    """
    buffer = LmdbBuffer.open(tmp_path / "buffer", Identity("n1", "a" * 32), map_bytes=1 << 20)
    sizes = random.Random(1)
    used = []
    for number in range(1, 601):
        data = bytes(sizes.randrange(100, 40_000))
        ids = [KnownMessageId(b"id %d" % number, "t", number, number)]
        trim = [("t", max(1, number - 10))]
        buffer.write(
            BufferWrite(
                batches=[StoredBatch("t", number, 1, number, data)], applied=(number, 1), dedupe_add=ids, dedupe_limit=50, trim=trim
            )
        )
        used.append(buffer.usage().used_bytes)
    buffer.close()
    assert used[-1] <= 1.25 * used[100], "the space of trimmed records is reused"
    assert used[-1] < 4 * 10 * 40_000


def test_metrics_show_the_space_that_the_files_use(tmp_path, monkeypatch):
    """The same threads: growth must be visible."""
    monkeypatch.setattr("coterie.node.metrics_updater.REFRESH", 0.1)
    with Cluster(config(tmp_path, "n1", bootstrap=True)) as cluster:
        cluster.publish("t", b"x")
        address = cluster.ref.addresses()["http"]

        def shown():
            text = httpx.get(f"http://{address}/metrics").text
            return all(f'coterie_storage_used_bytes{{store="{store}"}}' in text for store in ("raft", "buffer"))

        eventually(shown, "the supervisor's next refresh", within=WAIT)


def test_the_log_file_does_not_grow_while_it_is_compacted(tmp_path):
    """vault 11072, boltdb 640.

    Deleted entries free space, so a log of bounded length has a file of bounded size.
    """
    log = LmdbLog.open(tmp_path / "raft", Identity("n1", "a" * 32))
    sizes = []
    for round_ in range(12):
        for part in range(10):
            first = log.last_index + 1
            log.append([LogEntry(first + n, 1 + round_, COMMAND, random.Random(part).randbytes(2000)) for n in range(100)])
        log.compact(log.last_index - 100)
        sizes.append(log.usage().used_bytes)
    log.close()
    assert sizes[-1] <= sizes[3] * 1.1, sizes

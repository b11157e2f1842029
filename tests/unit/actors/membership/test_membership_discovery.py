"""Seeds: when they are dialled.

Also stored members, the encoding of metadata, and worker threads.
"""

from __future__ import annotations

import json
import random
import threading

import pytest

from coterie.actors.errors import InvalidRequest
from coterie.actors.membership.dialler import Workers
from coterie.actors.membership.discovery import StaticSeeds
from coterie.actors.membership.member_store import MemberStore, StoredMembers
from coterie.actors.membership.messages import decode_meta, encode_meta
from coterie.actors.membership.seed_source import Found
from coterie.actors.membership.seeds import LONGEST_PAUSE, SeedSchedule

ME = ("10.0.0.1", 7946)
A, B = ("10.0.0.2", 7946), ("10.0.0.3", 7946)


def schedule(*seeds):
    made = SeedSchedule(ME, random.Random(1))
    made.offer(seeds, 0.0)
    return made


def test_static_list_ignores_spaces_empty_items_and_repetitions():
    assert StaticSeeds(" a:1, b:2,,a:1 ").find().seeds == ("a:1", "b:2")
    assert StaticSeeds("").find() == Found()


def test_seeds_are_dialled_at_once_but_never_twice_in_parallel():
    seeds = schedule("a:1", "b:2")
    assert seeds.due(0.0, set(), set()) == ["a:1", "b:2"]
    assert seeds.due(99.0, set(), set()) == []


def test_silent_seed_is_dialled_forever_with_pauses_up_to_30_s():
    seeds, now, pauses = schedule("a:1"), 0.0, []
    for _ in range(12):
        assert seeds.due(now, set(), set()) == ["a:1"]
        seeds.failed("a:1", None, "refused", now)
        pauses.append(seeds.deadline() - now)
        now = seeds.deadline()
    assert 0.8 <= pauses[0] <= 1.2
    assert pauses[-1] <= LONGEST_PAUSE * 1.2
    assert pauses[-1] >= LONGEST_PAUSE * 0.8
    assert seeds.states() == {"a:1": "refused"}


def test_seed_that_is_a_live_member_is_dialled_again_only_after_it_is_gone():
    seeds = schedule("a:1")
    seeds.due(0.0, set(), set())
    seeds.answered("a:1", A, 0.0)
    assert seeds.due(seeds.deadline(), {A}, {A}) == []
    assert seeds.states() == {"a:1": "reached"}
    assert seeds.due(seeds.deadline(), set(), {A}) == ["a:1"]


def test_seed_that_is_this_node_is_not_dialled_again():
    seeds = schedule("a:1")
    seeds.due(0.0, set(), set())
    seeds.resolved_to_me("a:1", 0.0)
    assert seeds.due(1000.0, set(), set()) == []
    assert seeds.states() == {"a:1": "this node"}


def test_stored_members_are_dialled_after_the_seeds_for_a_day_or_until_known():
    seeds = schedule("a:1", "b:2")
    seeds.remember([f"m{i}:7" for i in range(5)], 0.0)
    first = seeds.due(0.0, set(), set())
    assert first == ["a:1", "b:2", "m0:7", "m1:7"]
    for text in first:
        seeds.failed(text, B, "refused", 0.0)
    assert "m0:7" not in seeds.due(100.0, set(), {B})
    assert set(seeds.states()) == {"a:1", "b:2"}
    seeds = schedule()
    seeds.remember(["m0:7"], 0.0)
    assert seeds.due(25 * 3600.0, set(), set()) == []


def test_changed_discovery_drops_and_adds_seeds():
    seeds = schedule("a:1", "b:2")
    seeds.offer(["b:2", "c:3"], 5.0)
    assert set(seeds.due(5.0, set(), set())) == {"b:2", "c:3"}
    seeds.failed("a:1", None, "late failure of a dropped seed", 6.0)


def test_seeds_are_dialled_in_the_order_of_the_latest_discovery():
    seeds = schedule("a:1", "b:2", "c:3", "d:4", "e:5")
    seeds.offer(["e:5", "a:1", "b:2", "c:3", "d:4"], 0.0)
    assert seeds.due(0.0, set(), set()) == ["e:5", "a:1", "b:2", "c:3"]


def test_none_answers_is_true_once_the_last_attempt_at_each_seed_failed():
    seeds = schedule()
    assert not seeds.none_answers()
    seeds.offer(["a:1", "b:2"], 0.0)
    seeds.failed("a:1", None, "refused", 0.0)
    assert not seeds.none_answers()
    seeds.failed("b:2", None, "refused", 0.0)
    assert seeds.none_answers()
    seeds.answered("a:1", A, 1.0)
    assert not seeds.none_answers()


def test_stored_members_are_loaded_only_by_the_same_node(tmp_path):
    path = tmp_path / "members.json"
    MemberStore(path, "n1").save(7, [("n2", "10.0.0.2:7946")])
    assert MemberStore(path, "n1").load() == StoredMembers(7, (("n2", "10.0.0.2:7946"),))
    assert "n1" in MemberStore(path, "n9").load().problem
    assert MemberStore(tmp_path / "none", "n1").load() == StoredMembers()


@pytest.mark.parametrize(
    "content",
    [b"", b"{", b"[]", b"null", b"\xff", b"{}", b'{"format":2,"node_id":"n1","incarnation":1,"members":[]}']
    + [json.dumps({"format": 1, "node_id": "n1", "incarnation": i, "members": []}).encode() for i in (-1, 2**32, "x", None)]
    + [json.dumps({"format": 1, "node_id": "n1", "incarnation": 1, "members": m}).encode() for m in (1, [1], [{}], [{"id": 1, "addr": 2}])],
)
def test_damaged_members_file_is_reported_and_replaced(tmp_path, content):
    path = tmp_path / "members.json"
    path.write_bytes(content)
    store = MemberStore(path, "n1")
    assert store.load().problem
    store.save(1, [])
    assert store.load() == StoredMembers(1)


@pytest.mark.parametrize("meta", [{"a": "x" * 512}, {"a": 1}, {1: "a"}])
def test_oversized_or_non_text_metadata_is_refused(meta):
    with pytest.raises(InvalidRequest, match="meta"):
        encode_meta(meta)


@pytest.mark.parametrize("data", [b"", b"\xff", b"[]", b"7", b"[" * 9999, b'{"a":'])
def test_invalid_metadata_of_others_is_read_as_empty(data):
    assert decode_meta(data) == {}
    assert decode_meta('{"mgmt":"ü:1","n":1}'.encode()) == {"mgmt": "ü:1"}


def test_workers_have_a_limited_queue_and_end_on_close():
    gate, done = threading.Event(), threading.Semaphore(0)
    workers = Workers("test/pool", 1, 1)

    def job():
        gate.wait(10)
        done.release()

    assert workers.submit(job)
    assert workers.submit(job)
    assert not workers.submit(job)
    gate.set()
    assert done.acquire(timeout=10)
    assert done.acquire(timeout=10)
    workers.close()
    assert not workers.submit(job)
    assert "test/pool" not in {thread.name for thread in threading.enumerate()}


def test_worker_logs_an_exception_and_continues(caplog):
    workers, done = Workers("test/pool", 1, 4), threading.Event()
    workers.submit(lambda: 1 / 0)
    workers.submit(done.set)
    assert done.wait(10)
    workers.close()
    assert "ZeroDivisionError" in caplog.text

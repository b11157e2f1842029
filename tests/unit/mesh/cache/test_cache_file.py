"""The file of a saved cache, in virtual time. The simulator's world `cache` has the races."""

import io
import math
import random

import pytest

from coterie.mesh.cache import core as cache
from coterie.mesh.cache import file as cache_file
from coterie.mesh.cache.core import Keeper, View
from coterie.mesh.cache.file import Moment, Position

POSITION = Position("directory", 7, 40)
SAVED_AT = Moment(500.0, "boot", 1e9)
ENTRIES = {b"ever": math.inf, b"hour": 3600.0, b"minute": 60.0}


def saved() -> bytes:
    keeper = Keeper(1 << 20, None, random.Random(0))
    keeper.set_view(View(POSITION.term, "n1", leads=True), SAVED_AT.now)
    for key, ttl in ENTRIES.items():
        keeper.store.put("c", key, key.upper(), SAVED_AT.now + ttl, SAVED_AT.now)
    return b"".join(cache_file.save(keeper, POSITION, SAVED_AT))


def loaded(file: bytes, moment: Moment = SAVED_AT, position: Position = POSITION, start: float = 0.0) -> tuple[dict, str]:
    """Return the seconds that each key has left once the node leads, and the problem."""
    keeper = Keeper(1 << 20, None, random.Random(1))
    problem = cache_file.load(keeper, io.BytesIO(file).read, position, moment)
    keeper.set_view(View(position.term + 1), moment.now)
    keeper.tick(now := moment.now + start)
    keeper.set_view(View(position.term + 1, "n1", leads=True), now)
    found = {key: entry for key in ENTRIES if (entry := keeper.store.get("c", key, now))}
    assert all(entry[0] == key.upper() for key, entry in found.items())
    return {key: entry[1] - now for key, entry in found.items()}, problem


@pytest.mark.parametrize(
    "moment",
    [Moment(600.0, "boot", 1e9 + 100), Moment(600.0, "boot", 1e9 - 5), Moment(501.0, "boot", 1e9 + 100), Moment(9.0, "next", 1e9 + 100)],
    ids=["restart", "clock set back", "paused machine", "reboot"],
)
def test_the_downtime_counts_towards_each_expiry(moment):
    assert loaded(saved(), moment) == ({b"ever": math.inf, b"hour": 3500.0}, "")


def test_keys_with_an_expiry_go_if_nobody_knows_the_downtime():
    assert loaded(saved(), Moment(9.0, "next", 0.0)) == ({b"ever": math.inf}, "")


def test_a_slow_start_keeps_the_keys():
    assert loaded(saved(), start=50.0) == ({b"ever": math.inf, b"hour": 3550.0, b"minute": 10.0}, "")


@pytest.mark.parametrize("change", [{"directory": "restored"}, {"term": 8}, {"last_index": 41}], ids=str)
def test_the_file_is_void_once_the_log_has_changed(change):
    assert loaded(saved(), position=POSITION._replace(**change)) == ({}, "the Raft log has changed since it was saved")


def test_damage_costs_only_the_keys_from_there_on(monkeypatch):
    monkeypatch.setattr(cache, "STEP", 1)
    file, counts = saved(), set()
    for end in range(len(file)):
        for damaged in (file[:end], file[:end] + bytes([file[end] ^ 1]) + file[end + 1 :]):
            keys, problem = loaded(damaged)
            assert "damaged" in problem
            assert keys.items() < ENTRIES.items()
            counts.add(len(keys))
    assert counts == {0, 1, 2}

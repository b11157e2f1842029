"""Rows stay whole through a rolling upgrade."""

from __future__ import annotations

import contextlib
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from coterie import Cluster, __version__
from tests.features.upgrades import with_rows
from tests.features.upgrades.hosts import HOSTS, WAIT, Hosts
from tests.features.upgrades.with_rows import Diary
from tests.support.releases import COMMITS, PREVIOUS, checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
KEYS = ("ada", "bob", "eve")
# Each key writes at least this many rows before, between and after the upgrades of the hosts.
STEP = 10
LAST = "the end"


@pytest.mark.integration
def test_rows_are_written_and_followed_through_a_rolling_upgrade_from_the_previous_release(tmp_path: Path) -> None:
    old = checkout(COMMITS[PREVIOUS], tmp_path / "old")
    is_done = threading.Event()
    replies: dict[str, list[tuple[int, str]]] = {key: [] for key in KEYS}

    def write(key: str) -> None:
        diary = client.actor_named("diary", Diary, key=key).using(timeout=WAIT)
        while not is_done.wait(0.05):  # this paces the load
            replies[key].append(diary.ask(Diary.write, f"text {len(replies[key]) + 1}"))
        replies[key].append(diary.ask(Diary.write, LAST))

    def follow(key: str) -> list[tuple[int, str]]:
        rows = client.actor_named("diary", Diary, key=key).rows(Diary.texts).follow(after=0)
        return [(row.id, row.value) for row in itertools.takewhile(lambda row: row.value != LAST, rows)]

    def wait_rows() -> None:
        goals = {key: len(replies[key]) + STEP for key in KEYS}
        eventually(lambda: all(len(replies[key]) >= goals[key] for key in KEYS), "each key gets more rows", within=WAIT)

    # The client closes before the pool waits for its threads, so that no follower outlasts a failure.
    with ThreadPoolExecutor(2 * len(KEYS)) as pool, contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack, with_rows)
        for host in HOSTS:
            hosts.launch(host, old, "diary")
        for host in HOSTS:
            hosts.wait_ready(host)
        client = stack.enter_context(Cluster(hosts=hosts.entries, secret=hosts.secret, request_timeout=WAIT))
        eventually(lambda: client.status().may_fail == 1, within=WAIT)
        writers = [pool.submit(write, key) for key in KEYS]
        followers = [pool.submit(follow, key) for key in KEYS]
        try:
            wait_rows()
            for host in HOSTS:
                hosts.deploy(host, "diary")
                wait_rows()
        finally:
            is_done.set()
            for writer in writers:
                writer.result()

        for key, follower in zip(KEYS, followers, strict=True):
            count = len(replies[key])
            assert [number for number, _ in replies[key]] == list(range(1, count + 1)), key
            assert {version for _, version in replies[key]} == {PREVIOUS, __version__}, key
            texts = [(number, f"text {number}") for number in range(1, count)]
            assert follower.result(WAIT) == texts, key
            diary = client.actor_named("diary", Diary, key=key)
            assert diary.rows(Diary.texts).items(limit=count + 1) == [*texts, (count, LAST)], key
            assert diary.rows(Diary.latest).items() == [(f"text {count - 1}", count - 1), (LAST, count)], key
        assert not client.dead_letters().letters

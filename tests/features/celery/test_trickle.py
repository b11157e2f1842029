"""A worker with one child needs each ending committed before it gets another task."""

import contextlib
import time

import pytest

from tests.support.celery.world import Shop, celery_cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

BURST, TRICKLE = 200, 300
PAUSE = 0.015  # seconds between two tasks of the trickle


@pytest.mark.parametrize("prefetch", [1, 4])
def test_a_worker_with_one_child_keeps_up_with_a_steady_trickle_after_a_burst(tmp_path, prefetch):
    with celery_cluster(tmp_path) as cluster, contextlib.closing(Shop(cluster, tmp_path, "trickle")) as shop:
        note = shop.tasks["note"]
        shop.worker("--concurrency=1", f"--prefetch-multiplier={prefetch}", "--without-gossip")
        note.delay(0)
        shop.await_note(0)
        for number in range(1, BURST):
            note.delay(number)
        behind = []
        for number in range(BURST, BURST + TRICKLE):
            note.delay(number)
            time.sleep(PAUSE)
            behind.append(number + 1 - len(shop.notes()))
        print("tasks behind:", behind[::25])
        assert min(behind[-50:]) <= 2, "the backlog must end while tasks still arrive"
        eventually(lambda: shop.notes() == list(range(BURST + TRICKLE)))

"""A follower that can't answer reads in time is unready, and says why."""

import threading
from concurrent.futures import ThreadPoolExecutor

from coterie import HandlerActor
from coterie.node import lag
from coterie.testing import LocalCluster
from tests.support.http import fetch
from tests.support.waiting import eventually

WAIT = 60


def readyz(node) -> tuple[int, str]:
    return fetch(f"http://{node.ref.addresses()['http']}/readyz")


def test_followers_are_unready_while_they_are_behind_and_the_leader_stays_ready(monkeypatch):
    for name, value in {"LIMIT_SHARE": 0.0, "LEAST_LIMIT": 1.0, "STEADY": 0.0, "CHECK_EVERY": 0.0, "IDLE_PAUSE": 0.0}.items():
        monkeypatch.setattr(lag, name, value)
    proceed = threading.Event()

    class Slow(HandlerActor):
        def handle_apply(self, index, op, data):
            proceed.wait(2 * WAIT)

    calm = {"heartbeat_timeout": 10, "election_timeout": 10, "lease_timeout": 10}
    with LocalCluster(2, Slow, **calm) as cluster, ThreadPoolExecutor() as pool:
        leader, follower = cluster["n1"], cluster["n2"]

        def is_behind() -> bool:
            code, reason = readyz(follower)
            return code == 503 and "too far behind to answer reads" in reason

        def warns() -> bool:
            return any("too far behind to answer reads" in warning for warning in leader.status().warnings)

        eventually(lambda: readyz(follower)[0] == 200, "the follower is ready", within=WAIT)
        try:
            pool.submit(leader.apply, "work", timeout=2 * WAIT)
            eventually(is_behind, "the follower is unready, and says why", within=WAIT)
            eventually(warns, "the status warns", within=WAIT)
            eventually(lambda: is_behind() and readyz(leader)[0] == 200, "the leader is ready meanwhile", within=WAIT)
        finally:
            proceed.set()
        eventually(lambda: readyz(follower)[0] == 200 and not warns(), "the follower is ready again", within=WAIT)

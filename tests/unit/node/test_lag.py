"""A follower is unready while it needs too long to apply what the leader has."""

from coterie.actors.errors import NotLeader
from coterie.actors.replication.messages import ReadFrom
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.futures import refused, succeeded
from coterie.node.lag import MOST_PROBES, Lag


class Follower:
    """A node whose `request_timeout` is 10 s, and which is checked once a second."""

    def __init__(self, timeout=10.0):
        self.now = self.questions = 0
        self.has_leader = True
        self.waiting: list[tuple[int, LightFuture]] = []
        self.lag = Lag(timeout, self._last_command, self._await_command, lambda future, then: then(future))

    def _last_command(self, channel):
        self.questions += 1
        return succeeded(ReadFrom(self.now, by_lease=True)) if self.has_leader else refused(NotLeader())

    def _await_command(self, channel, command):
        self.waiting.append((command, LightFuture()))
        return self.waiting[-1][1]

    def run(self, seconds, behind, is_idle=False) -> list[bool]:
        """Apply each command `behind` seconds late. Returns the readiness in each second."""
        ready = []
        for _ in range(seconds):
            self.now += 1
            for command, applied in self.waiting:
                if command + behind <= self.now and not applied.done:
                    applied.set(True)
            self.lag.check(self.now, 0 if is_idle else self.now)
            ready.append(not self.lag.reason)
        return ready


def test_a_node_that_answers_reads_in_time_stays_ready():
    assert all(Follower().run(60, behind=7))


def test_a_node_is_unready_before_its_first_read_fails():
    assert Follower().run(10, behind=11) == [True] * 8 + [False] * 2


def test_readiness_returns_only_well_below_the_limit():
    node = Follower()
    node.run(20, behind=20)
    for behind in (7, 9, 4, 7):
        assert not any(node.run(20, behind))
    assert not any(node.run(3, behind=1) + node.run(6, behind=5))
    assert node.run(7, behind=1) == [False] * 4 + [True] * 3


def test_a_longer_timeout_allows_more_lag_and_a_short_one_not_less_than_four_seconds():
    assert all(Follower(timeout=60).run(120, behind=40))
    assert all(Follower(timeout=0.5).run(20, behind=3))


def test_a_silent_leader_and_a_pause_of_the_process_are_no_lag():
    node = Follower()
    node.run(3, behind=1)
    node.lag.check(node.now + 600, node.now)
    assert not node.lag.reason
    node.has_leader = False
    assert all(node.run(30, behind=1))


def test_an_idle_node_asks_rarely_and_a_stuck_one_stops_asking():
    node = Follower()
    node.run(20, behind=1, is_idle=True)
    assert node.questions == 2 * 4
    assert not node.run(600, behind=9999, is_idle=True)[-1]
    assert sum(not applied.done for _, applied in node.waiting) == MOST_PROBES

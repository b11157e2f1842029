"""On a full disk, commands may add only a little more than they free."""

import math

from coterie.actors.errors import DiskFull
from coterie.actors.messages import Applied
from coterie.actors.runtime import LightFuture
from coterie.durable.turns.asks import RETRY_PAUSE
from coterie.durable.turns.commits import OVERDRAFT, Committer
from coterie.sdk.holder import HolderPorts
from coterie.state.codec import encode_result
from coterie.state.commands import Done
from coterie.state.durable.commands import KeyCommits


class Disk:
    """While it is full, it takes only the commands that say that they free space."""

    def __init__(self):
        self.is_full = True
        self.committer = Committer(HolderPorts(lambda: 5.0, self._ask, lambda future, then: then(future)))

    def _ask(self, message):
        answer = LightFuture()
        answer.fail(DiskFull("full")) if self.is_full and not message.frees else answer.set(Applied(7, encode_result(Done(7))))
        return answer

    def stores(self, growth):
        """Send a command at most twice, since the first attempt checks whether the disk has room again."""
        results = []
        while len(results) < 2 and Done(7) not in results:
            self.committer.send(KeyCommits("cart", "lock", 1, 1, [], "letters"), growth, results.append)
        return Done(7) in results


def test_the_overdraft_is_used_up_and_repaid():
    disk = Disk()
    assert [disk.stores(growth) for growth in (OVERDRAFT - 10, 10, 1)] == [True, True, False]
    assert (disk.committer.ready_at, "full" in disk.committer.obstacle) == (5 + RETRY_PAUSE, True)
    assert [disk.stores(growth) for growth in (-5, 6, 5)] == [True, False, True]
    assert (disk.committer.obstacle, disk.committer.full_since() < math.inf) == ("", True)
    disk.is_full = False
    assert (disk.stores(2 * OVERDRAFT), disk.committer.overdraft, disk.committer.full_since()) == (True, 0, math.inf)

"""The faults of a round, drawn from a seed.

The same seed always gives the same rounds.

Servers are numbered: 0 is the leader at the beginning of the round, the others follow in random order.
A fault is a sequence of steps with pauses; the repair at the end of the round undoes what remains.
If a fault has `hits_leader` and `quorum_left`, another node must lead and accept writes while it lasts.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import permutations
from typing import Literal, NamedTuple

Servers = tuple[int, ...]
Links = tuple[tuple[int, int], ...]  # from, to
Part = Literal["host", "node", 0, 1]  # all processes of a server, its node alone, or one of its workers


class Kill(NamedTuple):
    """SIGKILL. If it hits the node alone, the workers start another one at once."""

    servers: Servers
    part: Part = "host"


class Freeze(NamedTuple):
    """SIGSTOP."""

    servers: Servers
    part: Part = "host"


class Resume(NamedTuple):
    """SIGCONT of all paused processes."""


class Restart(NamedTuple):
    """Start killed processes while other faults remain. Without servers: all of them."""

    servers: Servers = ()


class Cut(NamedTuple):
    """Drop all frames on these links. The opposite directions still work."""

    links: Links


class RestoreLinks(NamedTuple):
    """Restore all links."""


class Transfer(NamedTuple):
    """Ask the leader to transfer its leadership."""


class Stop(NamedTuple):
    """Stop gracefully; the repair starts the process again."""

    servers: Servers


class Copy(NamedTuple):
    """Copy the disk at one moment, like a file system snapshot. Then wait until all servers have seen that the copy is out of date."""

    servers: Servers


class ReplaceDisk(NamedTuple):
    """Replace the disk of killed processes by an empty one, or by the last copy."""

    servers: Servers
    by_copy: bool


class Pause(NamedTuple):
    seconds: float


Step = Kill | Freeze | Resume | Restart | Cut | RestoreLinks | Transfer | Stop | Copy | ReplaceDisk | Pause


class Fault(NamedTuple):
    name: str
    steps: tuple[Step, ...]
    hits_leader: bool
    quorum_left: bool


def both_ways(pairs: Iterable[tuple[int, int]]) -> Links:
    return tuple(link for a, b in pairs for link in ((a, b), (b, a)))


def between(some: Iterable[int], others: Iterable[int]) -> Links:
    """Return the links from each server in `some` to each in `others`."""
    others = tuple(others)
    return tuple((a, b) for a in some for b in others)


Draw = Callable[[random.Random, int], Fault]


def _long(rng: random.Random, least: float = 1.5, most: float = 4.0) -> Pause:
    return Pause(round(rng.uniform(least, most), 2))


# -- processes --------------------------------------------------------------------------------------------------------------------


def leader_killed(rng: random.Random, count: int) -> Fault:
    return Fault("leader killed", (Kill((0,)), _long(rng)), True, True)


def follower_killed(rng: random.Random, count: int) -> Fault:
    return Fault("follower killed", (Kill((1,)), _long(rng)), False, True)


def minority_killed(rng: random.Random, count: int) -> Fault:
    """Kill the leader and as many others as the quorum can lose."""
    servers = tuple(range((count - 1) // 2))
    steps = [step for server in servers for step in (Kill((server,)), Pause(round(rng.uniform(0, 0.4), 2)))]
    return Fault("minority killed", (*steps, _long(rng)), True, True)


def majority_killed(rng: random.Random, count: int) -> Fault:
    servers = tuple(rng.sample(range(count), count // 2 + 1))
    return Fault("majority killed", (Kill(servers), _long(rng, 0.5, 1.5)), 0 in servers, False)


def all_killed(rng: random.Random, count: int) -> Fault:
    return Fault("all killed", (Kill(tuple(range(count))), Pause(0.2)), True, False)


def killed_twice(rng: random.Random, count: int) -> Fault:
    """Kill a server again while it recovers from the first kill."""
    server = rng.choice((0, 1))
    steps = (Kill((server,)), Pause(0.5), Restart(), Pause(round(rng.uniform(0, 0.5), 2)), Kill((server,)), _long(rng, 0.5, 2.0))
    return Fault("killed twice", steps, False, True)


def leader_paused(rng: random.Random, count: int) -> Fault:
    return Fault("leader paused", (Freeze((0,)), _long(rng, 3.0, 5.0)), True, True)


def follower_paused(rng: random.Random, count: int) -> Fault:
    return Fault("follower paused", (Freeze((1,)), _long(rng)), False, True)


def all_paused(rng: random.Random, count: int) -> Fault:
    return Fault("all paused", (Freeze(tuple(range(count))), _long(rng, 0.5, 3.0)), False, False)


def leader_paused_and_successor_killed(rng: random.Random, count: int) -> Fault:
    """The old leader continues with two others, one of which has restarted."""
    steps = (Freeze((0,)), Pause(2.5), Kill((1,)), Pause(0.3), Resume(), _long(rng))
    return Fault("leader paused, then a follower killed and the leader continued", steps, True, False)


def transferred(rng: random.Random, count: int) -> Fault:
    return Fault("leadership transferred", (Transfer(), _long(rng, 0.5, 1.0)), False, True)


def stopped(rng: random.Random, count: int) -> Fault:
    server = rng.choice((0, 0, 1))
    return Fault("leader stopped" if server == 0 else "follower stopped", (Stop((server,)), _long(rng, 0.5, 2.0)), server == 0, True)


# -- single processes of a host ---------------------------------------------------------------------------------------------------


def _role(server: int) -> str:
    return "leader" if server == 0 else "follower"


def worker_killed(rng: random.Random, count: int) -> Fault:
    server = rng.choice((0, 1))
    return Fault(f"{_role(server)}'s worker killed", (Kill((server,), rng.choice((0, 1))), _long(rng, 0.5, 2.0)), False, True)


def worker_killed_on_each_host(rng: random.Random, count: int) -> Fault:
    steps = (Kill((server,), rng.choice((0, 1))) for server in range(count))
    return Fault("a worker killed on each host", (*steps, _long(rng, 0.5, 2.0)), False, True)


def worker_paused(rng: random.Random, count: int) -> Fault:
    server = rng.choice((0, 1))
    return Fault(f"{_role(server)}'s worker paused", (Freeze((server,), rng.choice((0, 1))), _long(rng, 2.0, 5.0)), False, True)


def node_killed(rng: random.Random, count: int, server: int) -> Fault:
    return Fault(f"{_role(server)}'s node killed alone", (Kill((server,), "node"), _long(rng, 1.5, 3.0)), server == 0, True)


def all_nodes_killed(rng: random.Random, count: int) -> Fault:
    return Fault("all nodes killed alone", (Kill(tuple(range(count)), "node"), _long(rng, 1.5, 3.0)), True, False)


def node_paused(rng: random.Random, count: int) -> Fault:
    server = rng.choice((0, 1))
    return Fault(f"{_role(server)}'s node paused alone", (Freeze((server,), "node"), _long(rng, 3.0, 5.0)), server == 0, True)


def node_killed_while_worker_paused(rng: random.Random, count: int) -> Fault:
    """The worker may hold a lock, and attaches late to the next node."""
    server = rng.choice((0, 1))
    steps = (Freeze((server,), rng.choice((0, 1))), Kill((server,), "node"), _long(rng, 3.0, 7.0))
    return Fault("node killed while a worker is paused", steps, False, True)


# -- the network ------------------------------------------------------------------------------------------------------------------


def leader_isolated(rng: random.Random, count: int) -> Fault:
    return Fault("leader isolated", (Cut(both_ways((0, other) for other in range(1, count))), _long(rng, 3.0, 5.0)), True, True)


def leader_cannot_send(rng: random.Random, count: int) -> Fault:
    """The leader receives messages, but cannot send any."""
    return Fault("leader cannot send", (Cut(between([0], range(1, count))), _long(rng, 3.0, 5.0)), True, True)


def leader_cannot_receive(rng: random.Random, count: int) -> Fault:
    """The leader sends messages, but receives none.

    Its own heartbeats must not keep it the leader.
    """
    return Fault("leader cannot receive", (Cut(between(range(1, count), [0])), _long(rng, 3.0, 5.0)), True, True)


def follower_isolated(rng: random.Random, count: int) -> Fault:
    name, links = rng.choice(
        (
            ("follower isolated", both_ways((1, other) for other in range(count) if other != 1)),
            ("follower cannot send", between([1], (other for other in range(count) if other != 1))),
            ("follower cannot receive", between((other for other in range(count) if other != 1), [1])),
        )
    )
    return Fault(name, (Cut(links), _long(rng, 2.0, 4.0)), False, True)


def pair_cut(rng: random.Random, count: int) -> Fault:
    """The leader and one follower cannot reach each other; all others reach both."""
    links = both_ways([(0, 1)]) if rng.random() < 0.5 else (rng.choice(((0, 1), (1, 0))),)
    return Fault("one pair cut" if len(links) == 2 else "one pair cut one way", (Cut(links), _long(rng, 2.0, 4.0)), False, True)


def split(rng: random.Random, count: int) -> Fault:
    """Split the cluster in two, with the leader on either side."""
    minority = rng.sample(range(count), (count - 1) // 2)
    rest = [server for server in range(count) if server not in minority]
    name = "split, leader in the minority" if 0 in minority else "split, leader in the majority"
    return Fault(name, (Cut(both_ways(between(minority, rest))), _long(rng, 3.0, 5.0)), 0 in minority, True)


def bridge(rng: random.Random, count: int) -> Fault:
    """Two halves cannot reach each other, but one server reaches both."""
    servers = rng.sample(range(count), count)
    half = (count - 1) // 2
    return Fault(
        "two halves and a bridge", (Cut(both_ways(between(servers[1 : half + 1], servers[half + 1 :]))), _long(rng, 3.0, 5.0)), False, False
    )


def ring(rng: random.Random, count: int) -> Fault:
    """Each server receives only from its predecessor, so no quorum can communicate."""
    links = tuple((a, b) for a, b in permutations(range(count), 2) if b != (a + 1) % count)
    return Fault("one-way ring", (Cut(links), _long(rng, 1.5, 3.0)), False, False)


def links_at_random(rng: random.Random, count: int) -> Fault:
    links = tuple(link for link in permutations(range(count), 2) if rng.random() < 0.4)
    return Fault("links cut at random", (Cut(links), _long(rng, 2.0, 4.0)), False, False)


def flapping(rng: random.Random, count: int) -> Fault:
    """The leader's links fail and recover repeatedly."""
    links = both_ways((0, other) for other in range(1, count))
    steps: list[Step] = []
    for _ in range(rng.randint(2, 4)):
        steps += [Cut(links), Pause(round(rng.uniform(0.2, 1.5), 2)), RestoreLinks(), Pause(round(rng.uniform(0.1, 0.8), 2))]
    return Fault("leader's links flap", tuple(steps), False, False)


# -- both -------------------------------------------------------------------------------------------------------------------------


def isolated_and_killed(rng: random.Random, count: int) -> Fault:
    """The leader is killed while isolated, and restarts before the repair.

    The others see no connection reset.
    """
    steps = (Cut(both_ways((0, other) for other in range(1, count))), Pause(0.3), Kill((0,)), Pause(2.0), Restart(), _long(rng, 0.5, 2.0))
    return Fault("leader killed while isolated", steps, True, True)


def isolated_and_all_killed(rng: random.Random, count: int) -> Fault:
    """Records survive if all servers are killed while the old leader is isolated."""
    steps = (Cut(both_ways((0, other) for other in range(1, count))), _long(rng, 2.5, 3.5), Kill(tuple(range(count))))
    return Fault("leader isolated, then all killed", steps, True, False)


def restarted_apart(rng: random.Random, count: int) -> Fault:
    """All servers are killed and restart while the old leader is isolated."""
    links = both_ways((0, other) for other in range(1, count))
    return Fault(
        "all killed and leader restarted isolated", (Kill(tuple(range(count))), Cut(links), Restart(), _long(rng, 1.0, 3.0)), True, True
    )


def leader_paused_and_follower_cannot_receive(rng: random.Random, count: int) -> Fault:
    links = between((other for other in range(count) if other != 1), [1])
    return Fault(
        "leader paused, a follower cannot receive", (Cut(links), Freeze((0,)), _long(rng, 2.0, 4.0), Resume(), Pause(0.5)), True, count > 3
    )


# -- disks ------------------------------------------------------------------------------------------------------------------------


def disk_replaced(rng: random.Random, count: int, by_copy: bool) -> Fault:
    """One server loses what it acknowledged.

    The others are intact, so it catches up and votes again by itself.
    """
    server = rng.choice((0, 1))
    steps = (Copy((server,)), _long(rng), Kill((server,)), ReplaceDisk((server,), by_copy), Pause(0.3), Restart(), _long(rng, 0.5, 2.0))
    name = f"{'leader' if server == 0 else 'follower'}'s disk replaced by {'an older copy' if by_copy else 'an empty one'}"
    return Fault(name, steps, server == 0, True)


def quorum_forgets(rng: random.Random, count: int, by_copy: bool) -> Fault:
    """A quorum is killed, and one of its servers returns without some records.

    It had acknowledged them while the other servers were paused.

    Together with the paused servers it would be a quorum, but must not elect a leader that lacks the records.
    """

    quorum, rest = tuple(range(count // 2 + 1)), tuple(range(count // 2 + 1, count))
    steps = (
        *(Copy((1,)), _long(rng, 0.0, 2.0), Freeze(rest), Pause(1.0)),
        *(Kill(quorum), ReplaceDisk((1,), by_copy), Resume(), Restart((1,)), _long(rng, 3.0, 5.0)),
    )
    return Fault(f"quorum killed, one returns with {'an older copy of its disk' if by_copy else 'an empty disk'}", steps, True, False)


PROCESSES: tuple[Draw, ...] = (
    leader_killed,
    leader_killed,
    follower_killed,
    minority_killed,
    majority_killed,
    all_killed,
    killed_twice,
    leader_paused,
    leader_paused,
    follower_paused,
    all_paused,
    leader_paused_and_successor_killed,
    transferred,
    stopped,
)
WORKERS: tuple[Draw, ...] = (
    worker_killed,
    worker_killed_on_each_host,
    worker_paused,
    partial(node_killed, server=0),
    partial(node_killed, server=1),
    all_nodes_killed,
    node_paused,
    node_killed_while_worker_paused,
)
NETWORK: tuple[Draw, ...] = (
    leader_isolated,
    leader_isolated,
    leader_cannot_send,
    leader_cannot_receive,
    follower_isolated,
    pair_cut,
    split,
    bridge,
    ring,
    links_at_random,
    flapping,
    isolated_and_killed,
    isolated_and_all_killed,
    restarted_apart,
    leader_paused_and_follower_cannot_receive,
)
DISKS: tuple[Draw, ...] = (
    partial(disk_replaced, by_copy=False),
    partial(disk_replaced, by_copy=True),
    partial(quorum_forgets, by_copy=False),
    partial(quorum_forgets, by_copy=True),
)
GROUPS: Mapping[str, tuple[Draw, ...]] = {"processes": PROCESSES, "workers": WORKERS, "network": NETWORK, "disks": DISKS}


class FaultSequence:
    """Draws each kind of fault once in random order, then starts again."""

    def __init__(self, rng: random.Random, count: int, groups: Iterable[str]) -> None:
        self.random, self.count = rng, count
        self.kinds = tuple(kind for group in groups for kind in GROUPS[group])
        self.left: list[Draw] = []

    def draw(self) -> Fault:
        if not self.left:
            self.left = self.random.sample(self.kinds, len(self.kinds))
        return self.left.pop()(self.random, self.count)

"""Finds seeds through `Config.hosts`, and tells when their list has settled.

A DNS answer may show only some replicas, and the next answer others. `quorum/replicas.py` founds a cluster only with all of them, so the
seeds are the union of the recent answers.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from coterie.actors.config.hosts import Host
from coterie.actors.membership.seed_source import Discovery, Found
from coterie.transport.addresses import format_address, is_loopback
from coterie.transport.errors import AddressError

SETTLE: Final = 3.0  # The list has settled after this many seconds without a new seed.
FORGET: Final = 60.0  # A seed is dropped once the answers have omitted it for this many seconds.
SOON: Final = 0.5  # Lookups are this many seconds apart while the list has not settled.
EAGER: Final = 60.0  # For this many seconds after the start, a lookup comes every second, because other replicas start too.
MAX_SEEDS: Final = 256


class HostSeeds:
    """The gossip addresses of the entries of `hosts`.

    Args:
        own: The host to which this node's gossip is bound.
    """

    def __init__(self, hosts: Sequence[Host], own: str, refresh: float) -> None:
        self.refresh: float | None = refresh
        self._hosts, self._own = hosts, own

    def find(self) -> Found:
        seeds, problems = [], []
        for host in self._hosts:
            try:
                seeds += [format_address(self._reachable(ip), host.ports.gossip) for ip in host.lookup()]
            except AddressError as error:
                problems.append(str(error))
        return Found(tuple(dict.fromkeys(seeds)), tuple(problems))

    def _reachable(self, ip: str) -> str:
        """Debian resolves a machine's own name to 127.0.1.1, where no node listens."""
        return self._own if is_loopback(ip) and self._own and not is_loopback(self._own) else ip


class RecentSeeds:
    """The seeds that another source has shown recently.

    Both periods count only time that successful lookups cover. So a paused process or a DNS outage neither settles the list nor empties it.

    Args:
        fixed: Whether the source always gives the same answer.
        clock: Returns monotonic seconds.
    """

    def __init__(self, source: Discovery, fixed: bool = False, clock: Callable[[], float] = time.monotonic) -> None:
        self.refresh: float | None = SOON
        self._source, self._fixed, self._clock = source, fixed, clock
        self._began = self._last = clock()
        self._absent: dict[str, float] = {}  # This maps each seed to the seconds since an answer last showed it.
        self._quiet = 0.0  # This many seconds have passed since an answer showed a new seed.

    def find(self) -> Found:
        found, now = self._source.find(), self._clock()
        step = 0.0 if found.problems else min(now - self._last, 2 * (self.refresh or SOON))
        self._last = now
        self._quiet = self._quiet + min(step, 2 * SOON) if self._absent.keys() >= set(found.seeds) else 0.0
        absent = {seed: seconds + step for seed, seconds in self._absent.items() if seed not in found.seeds and seconds + step < FORGET}
        self._absent = dict.fromkeys(found.seeds, 0.0) | dict(list(absent.items())[: max(0, MAX_SEEDS - len(found.seeds))])
        settled = self._fixed or self._quiet >= SETTLE
        usual = self._source.refresh
        if not settled and not found.problems:
            self.refresh = SOON
        elif usual is not None and now - self._began < EAGER:
            self.refresh = min(usual, 2 * SOON)
        else:
            self.refresh = usual
        return Found(tuple(self._absent), found.problems, settled)

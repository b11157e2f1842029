"""Finds other members through seeds and through members from before a restart.

`SeedSchedule` decides when to connect to which seed. `SeedSearch` makes the connections for the membership actor.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Set
from itertools import islice
from typing import Final

import attrs

from coterie.actors.membership.core import MembershipCore
from coterie.actors.membership.dialler import Dialler, SeedDialled, SeedsFound
from coterie.actors.membership.effects import PeerView
from coterie.actors.membership.seed_source import Discovery
from coterie.proto.gossip_messages import ALIVE, DEAD, SUSPECT, NodeState, PushPull
from coterie.transport.addresses import format_address
from coterie.transport.logs import Log

Address = tuple[str, int]

FIRST_PAUSE: Final = 1.0  # A seed that did not answer is tried again after this many seconds. The pause doubles with each failure.
SHORTEST_PAUSE: Final = 0.2
LONGEST_PAUSE: Final = 30.0
RECHECK: Final = 10.0  # The address of a present member is checked again after this many seconds.
# If a seed answers but no member has its address, as with a load balancer, the next attempt comes after this many seconds.
ANSWER_HOLDS: Final = 60.0
REMEMBER: Final = 24 * 3600.0
MAX_DIALS: Final = 4  # At most this many connections to seeds are open at once.
ATTEMPTS_SHOWN: Final = 3
MAX_REPORTED: Final = 100  # At most this many dead members are kept from the answers of seeds.

REACHED, THIS_NODE, NOT_YET, UNHEARD = "reached", "this node", "not dialled yet", "silent"


@attrs.define
class _Seed:
    text: str
    due: float
    until: float = math.inf  # A member from before a restart is forgotten at this time. For a seed, the time is infinite.
    pause: float = FIRST_PAUSE
    address: Address | None = None
    dialling: bool = False
    tried: float = -math.inf  # The latest attempt ended at this time.
    heard: bool = False  # This is true once the seed has answered.
    state: str = NOT_YET
    member: tuple[str, str] | None = None  # This holds the id and gossip address of the member that answered last.

    @property
    def remembered(self) -> bool:
        return self.until < math.inf


class SeedSchedule:
    """Decides when to connect to which seed.

    Each seed is due at the start, and again whenever no present member has its address. So two halves of a cluster that have forgotten each
    other reunite as soon as one reaches a seed in the other.

    Args:
        me: The address of this node, to which it never connects.
    """

    def __init__(self, me: Address, rng: random.Random) -> None:
        self._me, self._rng = me, rng
        self._seeds: dict[str, _Seed] = {}

    def offer(self, texts: Iterable[str], now: float) -> None:
        """Replace the seeds. New seeds are due at once, in this order."""
        known, self._seeds = self._seeds, {}
        for text in texts:
            seed = self._seeds[text] = known.get(text) or _Seed(text, now)
            seed.until = math.inf
        for text, seed in known.items():
            if seed.remembered:
                self._seeds.setdefault(text, seed)

    def remember(self, texts: Iterable[str], now: float) -> None:
        """Add members from before a restart.

        They are due after the seeds. We drop them after a day, or as soon as gossip knows them.
        """
        for text in texts:
            self._seeds.setdefault(text, _Seed(text, now, until=now + REMEMBER))

    def due(self, now: float, present: Set[Address], known: Set[Address]) -> list[str]:
        """Return the seeds to connect to now.

        Args:
            present: The addresses of alive and suspect members.
            known: The addresses of all members.
        """
        self._seeds = {
            text: seed
            for text, seed in self._seeds.items()
            if not seed.remembered or seed.dialling or (seed.until > now and seed.address not in known)
        }
        free = MAX_DIALS - sum(seed.dialling for seed in self._seeds.values())
        chosen: list[str] = []
        for seed in sorted(self._seeds.values(), key=lambda seed: seed.remembered):
            if seed.due > now or seed.dialling:
                continue
            if seed.address is not None and ((seed.heard and seed.address in present) or seed.address == self._me):
                seed.state = THIS_NODE if seed.address == self._me else REACHED
                seed.due, seed.pause = now + RECHECK, FIRST_PAUSE
            elif len(chosen) < free:
                seed.dialling = True
                chosen.append(seed.text)
        return chosen

    def resolved_to_me(self, text: str, now: float) -> None:
        self._dialled(text, now, self._me, RECHECK, THIS_NODE)

    def answered(self, text: str, address: Address, now: float, member: tuple[str, str] | None = None) -> None:
        self._dialled(text, now, address, ANSWER_HOLDS, REACHED)
        if text in self._seeds:
            self._seeds[text].heard, self._seeds[text].member = True, member

    def failed(self, text: str, address: Address | None, error: str, now: float) -> None:
        seed = self._seeds.get(text)
        if seed is not None:
            pause = seed.pause
            self._dialled(text, now, address, pause * self._rng.uniform(0.8, 1.2), error)
            seed.pause = min(pause * 2, LONGEST_PAUSE)

    def suspected(self, address: Address) -> None:
        """Make the seed at a suspect's address due soon: its last answer may be stale."""
        for seed in self._seeds.values():
            if seed.heard and seed.address == address:
                seed.heard, seed.state, seed.due = False, UNHEARD, min(seed.due, seed.tried + SHORTEST_PAUSE)

    def member_joined(self) -> None:
        """Make the seeds that have not answered due soon: the new member may be one."""
        for seed in self._seeds.values():
            if not seed.heard and seed.address != self._me:
                seed.due = min(seed.due, seed.tried + SHORTEST_PAUSE)

    def deadline(self) -> float:
        """Return when to call `due` next, or infinity if no seed will be due."""
        if sum(seed.dialling for seed in self._seeds.values()) >= MAX_DIALS:
            return math.inf
        return min((seed.due for seed in self._seeds.values() if not seed.dialling), default=math.inf)

    def states(self) -> dict[str, str]:
        """Return the latest result for each seed, without members from before a restart."""
        return {seed.text: seed.state for seed in self._seeds.values() if not seed.remembered}

    def answered_by(self) -> dict[str, tuple[str, str]]:
        """Return the id and gossip address of the member that answered at each seed."""
        return {seed.text: seed.member for seed in self._seeds.values() if seed.member is not None and not seed.remembered}

    def none_answers(self) -> bool:
        """Return whether there are seeds, and the latest attempt failed for all of them."""
        states = self.states().values()
        return bool(states) and not any(state in (REACHED, THIS_NODE, NOT_YET) for state in states)

    def _dialled(self, text: str, now: float, address: Address | None, pause: float, state: str) -> None:
        seed = self._seeds.get(text)
        if seed is not None:
            seed.dialling, seed.state, seed.address = False, state, address
            seed.pause, seed.due, seed.tried = FIRST_PAUSE, now + pause, now


class SeedSearch:
    """Looks up seeds and connects to them, for the membership actor."""

    def __init__(
        self,
        node: str,
        discovery: Discovery,
        dialler: Dialler,
        counters: Counter[str],
        log: Log,
        rng: random.Random,
    ) -> None:
        self._node, self._discovery, self._dialler = node, discovery, dialler
        self._counters, self._log, self._rng = counters, log, rng
        self._discovering = False
        self.problems: tuple[str, ...] = ()
        self._reported: dict[str, NodeState] = {}
        self.found_seeds = False  # This is true once `discovery` has succeeded.
        self.settled = True

    def begin(self, me: Address, remembered: Iterable[str], now: float) -> None:
        """Start the search, or start it again after the actor has crashed."""
        self.schedule = SeedSchedule(me, self._rng)
        self.schedule.remember(remembered, now)
        self._discover_at = now

    def deadline(self) -> float:
        return min(self._discover_at, self.schedule.deadline())

    def tick(self, core: MembershipCore, now: float) -> None:
        if self._discover_at <= now:
            self._discovering = self._discovering or self._dialler.discover(self._discovery)
            self._discover_at = math.inf if self._discovering else now + FIRST_PAUSE
        if self.schedule.deadline() <= now:
            known = core.members()
            present = {(m.ip, m.port) for m in known if m.state in (ALIVE, SUSPECT) and m.name != self._node}
            for text in self.schedule.due(now, present, {(m.ip, m.port) for m in known}):
                if not self._dialler.dial_seed(text, PushPull(True, core.push_pull_state())):
                    self.schedule.failed(text, None, "too many connections at the same time", now)

    def discovered(self, result: SeedsFound, now: float) -> None:
        refresh = self._discovery.refresh
        self._discovering, self._discover_at = False, now + refresh if refresh else math.inf
        before = self.problems
        if result.found is None:
            self.problems = ("the lookup of seeds failed; see the log",)
        else:
            self.found_seeds, self.settled = True, result.found.settled
            self.schedule.offer(result.found.seeds, now)
            self.problems = result.found.problems
        for problem in self.problems:
            if problem not in before:
                self._log.warning("seed discovery: %s", problem)
        self._counters["discovery_problems"] += len(set(self.problems) - set(before))
        if before and not self.problems:
            self._log.info("seed discovery works again; seeds: %s", ", ".join(self.schedule.states()) or "none")

    def dialled(self, result: SeedDialled, now: float) -> None:
        if result.answer is None:
            self._counters["seed_unreached"] += 1
            self.schedule.failed(result.seed, result.address, result.error, now)
        elif result.address is None:
            self.schedule.resolved_to_me(result.seed, now)
        elif not result.answer.nodes:  # An empty answer doesn't show that the seed knows no cluster.
            self.schedule.failed(result.seed, result.address, "it is still starting", now)
        else:
            sender = result.answer.nodes[0]
            self.schedule.answered(result.seed, result.address, now, (sender.name, format_address(sender.ip, sender.port)))
            absent = (state for state in result.answer.nodes if state.state in (DEAD, SUSPECT))
            self._reported |= {state.name: state for state in islice(absent, MAX_REPORTED - len(self._reported))}

    def unheard(self, members: Collection[PeerView]) -> Iterator[PeerView]:
        """Yield unknown members that a seed reported as dead or suspect.

        Gossip does not spread such members.
        """
        known = {member.name for member in members}
        for name, state in self._reported.items():
            if name not in known:
                yield PeerView(name, state.ip, state.port, state.meta, DEAD, state.incarnation, 0.0, state.vsn)

    def warnings(self, members: Collection[PeerView]) -> tuple[str, ...]:
        """Return the problems of seed discovery.

        Seeds that don't answer are a problem only if this node knows no other live member.
        """
        problems = list(self.problems)
        if self.schedule.none_answers() and not any(m.state in (ALIVE, SUSPECT) and m.name != self._node for m in members):
            attempts = [f"{text}: {state}" for text, state in self.schedule.states().items()]
            more = ["…"] if len(attempts) > ATTEMPTS_SHOWN else []
            problems.append(f"this node hears no other member, and no seed answers ({'; '.join(attempts[:ATTEMPTS_SHOWN] + more)})")
        return tuple(f"discovery on {self._node}: {text}" for text in problems)

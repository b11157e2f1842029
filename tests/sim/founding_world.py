"""Identical replicas found a cluster, with partial and changing DNS answers.

The real `ReplicaFounding`, `RecentSeeds` and `SeedSchedule` run on a model of gossip with late and lost messages. Raft is reduced to who has a log.
Replicas start late, crash, move, swap addresses and are replaced by empty ones. The worst faults come right after a founding.

DNS keeps only the promise that docs/reference/quorum.md asks for: the views overlap. Each replica is shown one other, its parent in a random tree, and
the root keeps its disk. All else in an answer is random, stale or missing, and a look-up may fail.

Checked: there is never a second founding, a replica that waits says why, and a cluster exists once the faults end.

No cluster need form if a founder lost its disk while founding. Give it 3,000 seeds.
"""

from __future__ import annotations

import itertools
from functools import partial
from random import Random
from typing import Final, NamedTuple

from coterie.actors.membership.messages import Member, MembershipView
from coterie.actors.membership.replica_seeds import RecentSeeds
from coterie.actors.membership.seed_source import Found
from coterie.actors.membership.seeds import SeedSchedule
from coterie.actors.quorum import topology as meta
from coterie.actors.quorum.founding import Decision
from coterie.actors.quorum.replicas import ReplicaFounding
from tests.sim.kernel import Kernel

EXPECT: Final = 3
TICK: Final = 0.5
FIRST_ANSWERS: Final = 2.4  # seconds after a start in which DNS may omit even the parent
RECOVERY: Final = 200.0
PORT: Final = 7946


class Rumour(NamedTuple):
    version: int
    member: Member


class Replica:
    """A data directory, and the process that uses it. It is also that process's DNS."""

    refresh: float | None = 1.0

    def __init__(self, world: FoundingWorld, slot: int) -> None:
        self.world, self.slot, self.kernel = world, slot, world.kernel
        self.id = f"{self.kernel.random.getrandbits(24):06x}"
        self.address = world.new_address()
        self.stored = Decision("", 0)
        self.cluster = meta.NO_CLUSTER
        self.witness = False  # has decided while gossip showed a cluster
        self.up, self.life, self.version, self.note = False, 0, 0, ""

    def start(self) -> None:
        if self.up or self.world.slots[self.slot] is not self:
            return
        kernel, stored = self.kernel, self.stored
        kernel.note(self.id, "starts", self.address)
        self.up, self.life, self.began = True, self.life + 1, kernel.now
        self.founding = ReplicaFounding(self.id, self.address, self.id * 2, EXPECT, stored.founder, stored.promises, stored.saw)
        self.seeds = RecentSeeds(self, clock=lambda: kernel.now)
        self.schedule = SeedSchedule((self.address.partition(":")[0], PORT), Random(self.life))
        self.found: Found | None = None
        self.look_at, self.parent_shown = kernel.now, ("", 0.0)
        self.known: dict[str, Rumour] = {}
        self.announce("")
        kernel.after(kernel.between(0, TICK), partial(self.tick, self.life))

    def crash(self) -> None:
        self.kernel.note(self.id, "crashes")
        self.up, self.life = False, self.life + 1

    def announce(self, group: str) -> None:
        values = {
            meta.META_RAFT: self.address,
            meta.META_GRPC: self.address,
            meta.META_DIRECTORY: self.id * 2,
            meta.META_CLUSTER: self.cluster,
        }
        if self.cluster == meta.NO_CLUSTER:
            values |= {meta.META_EXPECT: str(EXPECT), meta.META_GROUP: group, meta.META_SAW: self.stored.saw}
            values |= {meta.META_FOUNDER: self.stored.founder, meta.META_PROMISES: str(self.stored.promises)}
        if self.id not in self.known or self.known[self.id].member.meta != values:
            self.version += 1
            self.known[self.id] = Rumour(self.version, Member(self.id, self.address, values))

    def find(self) -> Found:
        world, kernel = self.world, self.kernel
        if world.calm:
            return Found(tuple(replica.address for replica in world.slots))
        shown = [replica.address for replica in world.slots if kernel.chance(world.density)]
        shown += [address for address, until in world.stale if until > kernel.now and kernel.chance(0.3)]
        parent, (last, when) = world.slots[world.parents[self.slot]].address, self.parent_shown
        due = kernel.now - self.began >= FIRST_ANSWERS and (parent != last or kernel.now - when > 20)
        if kernel.chance(world.failures):
            kernel.seen["failed lookups"] += 1
            return Found((), ("shop does not resolve",))
        if due or kernel.chance(world.density):
            shown.append(parent)
            self.parent_shown = parent, kernel.now
        shown += [world.slots[slot].address for slot in world.neighbours[self.slot]]
        kernel.seen["partial answers"] += len(set(shown)) < len(world.slots)
        return Found(tuple(dict.fromkeys(shown or [self.address])))

    def tick(self, life: int) -> None:
        if life != self.life:
            return
        kernel = self.kernel
        kernel.after(4 * TICK if self.world.calm else TICK, partial(self.tick, life))  # calm replicas mostly wait for a timeout
        if kernel.now >= self.look_at:
            self.found = self.seeds.find()
            self.look_at = kernel.now + (self.seeds.refresh or 0) - 0.01
            self.schedule.offer(self.found.seeds, kernel.now)
        if self.schedule.deadline() <= kernel.now:
            present = {_pair(rumour.member.addr) for rumour in self.known.values() if rumour.member.state == "alive"}
            for seed in self.schedule.due(kernel.now, present, present):
                self.exchange(seed, seed)
        if others := [rumour.member for rumour in self.known.values() if rumour.member.id != self.id]:
            self.probe(kernel.random.choice(others))
        if self.cluster == meta.NO_CLUSTER:
            self.decide()
        elif self.cluster == meta.SOME_CLUSTER and kernel.chance(0.3):  # the first election
            self.cluster = f"of-{self.id}"
            self.announce("")

    def suspect(self, member: Member) -> None:
        """Declare a member failed, unless it can refute that."""
        other = self.world.reach(self, member.addr)
        if other is None or other.id != member.id:
            self.known[member.id] = Rumour(self.known[member.id].version, Member(member.id, member.addr, member.meta, "failed"))
            self.schedule.suspected(_pair(member.addr))

    def probe(self, member: Member) -> None:
        other = self.world.reach(self, member.addr)
        if other is None or other.id != member.id:
            if member.state == "alive" and self.kernel.chance(0.5):
                self.suspect(member)
            return
        if self.cluster.startswith("of-") and other.cluster == meta.NO_CLUSTER and self.kernel.chance(0.1):
            other.cluster = self.cluster
            other.announce("")
        self.exchange(member.addr, "")

    def exchange(self, address: str, seed: str) -> None:
        """Exchange members with the replica at an address. Both messages may be late."""
        world, kernel, life = self.world, self.kernel, self.life
        other = world.reach(self, address)
        if other is None:
            self.schedule.failed(seed, _pair(address), "no answer", kernel.now)
        elif other is self:
            self.schedule.resolved_to_me(seed, kernel.now)
        else:
            kernel.after(world.delay(), partial(other.merge, other.life, self.known[self.id], tuple(self.known.values()), ""))
            kernel.after(world.delay(), partial(self.merge, life, other.known[other.id], tuple(other.known.values()), seed))

    def merge(self, life: int, sender: Rumour, rumours: tuple[Rumour, ...], seed: str) -> None:
        if life != self.life:
            return
        if seed:
            self.schedule.answered(seed, _pair(seed), self.kernel.now, (sender.member.id, sender.member.addr))
        for rumour in rumours:
            member, known = rumour.member, self.known.get(rumour.member.id)
            if known is not None and member.state == "failed" and known.member.state == "alive" and rumour.version >= known.version:
                self.suspect(known.member)
            elif member.id == self.id or (known is not None and rumour.version < known.version + (rumour is not sender)):
                continue
            elif rumour is sender or self.world.calm or self.kernel.chance(self.world.spread):
                self.known[member.id] = rumour
                if member.state == "alive" and (known is None or known.member.state != "alive" or known.member.addr != member.addr):
                    self.schedule.member_joined()

    def decide(self) -> None:
        assert self.found is not None
        members = tuple(rumour.member for rumour in self.known.values())
        view = MembershipView(
            members,
            seeds=self.schedule.states(),
            sought=True,
            answered_by=self.schedule.answered_by(),
            lookup_problems=self.found.problems,
            settled=self.found.settled,
        )
        decision, kernel = self.founding.decide(view, self.kernel.now), self.kernel
        self.witness = self.witness or any(member.meta[meta.META_CLUSTER].startswith("of-") for member in members)
        if decision.note != self.note:
            kernel.note(self.id, "waits", decision.note)
        kernel.seen["proposals given up"] += self.stored.founder.startswith(self.id) and decision.founder != self.stored.founder
        promised = decision.founder not in ("", self.stored.founder) and not decision.founder.startswith(self.id)
        self.stored, self.note = decision, decision.note
        kernel.require(bool(decision.note) != bool(decision.servers), f"silence: {self.id} waits without a reason")
        if decision.servers:
            self.cluster = meta.SOME_CLUSTER
        self.announce(decision.group)
        if decision.servers:
            self.world.founded(self, decision, {member.id for member in members if member.state == "alive"})
        elif promised and not self.world.calm and kernel.chance(0.05):
            self.world.kernel.after(kernel.between(0, 1), self.world.fault)


class FoundingWorld:
    def __init__(self, seed: int, size: int) -> None:
        kernel = self.kernel = Kernel(seed)
        rng = kernel.random
        self._addresses = itertools.count(1)
        self.density = rng.choice((0, 0, 0, 0.02, 0.2, 0.7))  # the chance that an answer shows a replica
        self.failures = rng.choice((0, 0, 0.1))
        self.lateness = rng.choice((0, 0.05, 0.3))
        self.spread = rng.choice((1, 1, 0.3, 0.05))  # the chance that a message passes on what its sender knows of a third replica
        self.stale: list[tuple[str, float]] = []
        self.sides = [0] * size
        self.calm, self.founder = False, ""
        self.slots = [Replica(self, slot) for slot in range(size)]
        # Two racks, each with a DNS server that always shows the first replica of its rack.
        self.half = half = rng.choice((3, max(3, size - 3)))
        self.neighbours = [[0 if slot < half else half] for slot in range(size)]
        self.parents = [
            rng.randrange(slot) if 0 < slot < half else 0 if slot in (0, half) else rng.randrange(half, slot) for slot in range(size)
        ]
        self.root = 0
        self.faults_end = rng.choice((10.0, 25.0, 40.0))

    def new_address(self) -> str:
        number = next(self._addresses)
        return f"10.0.{number // 250}.{number % 250 + 1}:{PORT}"

    def reach(self, sender: Replica, address: str) -> Replica | None:
        for replica in self.slots:
            if replica.address == address:
                return replica if replica.up and self.sides[replica.slot] == self.sides[sender.slot] else None
        return None

    def delay(self) -> float:
        late = not self.calm and self.kernel.chance(self.lateness)
        self.kernel.seen["late messages"] += late
        return self.kernel.between(0.5, 6.0) if late else 0.01

    def run(self) -> None:
        kernel, rng = self.kernel, self.kernel.random
        spread, second_rack = rng.choice((0.1, 0.1, 3.0, 15.0)), rng.choice((0.0, 0.0, 20.0))
        for replica in self.slots:
            kernel.at(kernel.between(0, spread) + second_rack * (replica.slot >= self.half), replica.start)
        if kernel.chance(0.3):
            self.split([int(slot >= self.half) for slot in range(len(self.slots))], 30)
        for _ in range(rng.choice((0, 1, 3, 8))):
            kernel.at(kernel.between(0, self.faults_end), self.fault)
        while kernel.now < self.faults_end and any(replica.cluster == meta.NO_CLUSTER for replica in self.slots):
            kernel.run(kernel.now + 1)
        self.calm, self.sides, end = True, [0] * len(self.slots), kernel.now + RECOVERY
        for replica in self.slots:
            replica.start()
        kernel.run(kernel.now + 10)
        while not self.founder and not self.founder_is_lost():
            kernel.require(kernel.now < end, f"liveness: no cluster: {[replica.note for replica in self.slots]}")
            kernel.run(kernel.now + 1)

    def founder_is_lost(self) -> bool:
        """Return whether a replica waits for a founder whose disk is gone, and says so."""
        ids = {replica.id for replica in self.slots}
        lost = any(r.stored.founder[:6] not in ("", *ids) and "vanished while it founded" in r.note for r in self.slots)
        self.kernel.seen["waits for a lost founder"] += lost
        return lost

    def founded(self, founder: Replica, decision: Decision, group: set[str]) -> None:
        kernel = self.kernel
        kernel.note(founder.id, "FOUNDS", [name for name, _ in decision.servers])
        kernel.require(not self.founder, f"two clusters: {self.founder} and {founder.id} have each founded one")
        kernel.require(len(dict(decision.servers)) == EXPECT, f"voters: {decision.servers}")
        self.founder = founder.id
        kernel.seen["foundings during faults" if not self.calm else "foundings after faults"] += 1
        kernel.seen["foundings by a part of the replicas"] += len(group) < len(self.slots)
        if self.calm:
            return
        if kernel.chance(0.4):
            kernel.seen["founders cut off at once"] += 1
            self.faults_end = kernel.now + 40
            self.split([int(replica.id in group and replica.slot != self.root) for replica in self.slots], 40)
            self.restart(self.slots[self.root], 1)
        elif kernel.chance(0.7):
            self.faults_end = kernel.now + 30
            kernel.after(kernel.between(1, 5), self.lose_cluster)

    # -- faults -----------------------------------------------------------------------------------------------------------------

    def fault(self) -> None:
        if self.calm:
            return
        kernel, rng = self.kernel, self.kernel.random
        replica, other = rng.sample(self.slots, 2)
        kind = rng.choice(("crashes", "moves", "swaps", "replacements", "partitions", "restarts of all"))
        if kind == "replacements" and replica.slot == self.root:
            return
        kernel.seen[kind] += 1
        if kind == "partitions":
            self.split([rng.randrange(2) for _ in self.slots], kernel.between(1, 20))
        elif kind == "replacements":
            self.replace(replica)
        elif kind == "swaps":
            replica.address, other.address = other.address, replica.address
            self.restart(replica, 3)
            self.restart(other, 3)
        else:
            for each in self.slots if kind == "restarts of all" else [replica]:
                if kind != "crashes":
                    self.stale.append((each.address, kernel.now + kernel.between(0, 5)))
                    each.address = self.new_address()
                self.restart(each, 5)

    def restart(self, replica: Replica, within: float) -> None:
        self.kernel.after(0, replica.crash)  # not inside its own decision
        replica.up = False
        self.kernel.after(self.kernel.between(0.01, within), replica.start)

    def replace(self, old: Replica) -> None:
        old.crash()
        new = self.slots[old.slot] = Replica(self, old.slot)
        if self.kernel.chance(0.5):
            new.address = old.address
        self.kernel.after(self.kernel.between(0, 3), new.start)

    def split(self, sides: list[int], seconds: float) -> None:
        self.kernel.note("", "partition", sides)
        self.sides = sides
        self.kernel.after(seconds, lambda: setattr(self, "sides", [0] * len(sides)) if self.sides is sides else None)

    def lose_cluster(self) -> None:
        """Replace all replicas but one that has only met the cluster, once there is one."""
        witness = next((r for r in self.slots if r.witness and r.cluster == meta.NO_CLUSTER and not r.stored.founder), None)
        if self.calm:
            return
        if witness is None:
            self.kernel.after(TICK, self.lose_cluster)
            return
        self.faults_end = self.kernel.now + 15
        self.kernel.seen["clusters lost but for a witness"] += 1
        self.root, self.parents = witness.slot, [witness.slot] * len(self.slots)
        for replica in list(self.slots):
            if replica is witness:
                self.restart(replica, 3)
            else:
                self.replace(replica)


def _pair(address: str) -> tuple[str, int]:
    return address.partition(":")[0], PORT


def size_of(seed: int) -> int:
    return (7, 7, 3, 7, 5)[seed % 5]


def run(seed: int) -> FoundingWorld:
    world = FoundingWorld(seed, size_of(seed))
    world.run()
    return world

"""Run the simulator: `python -m tests.sim --seeds 1000`.

Each seed runs in these worlds: `raft` (elections, replication, quorum changes, snapshots, and clients with linearizable histories),
`publish` (the replicated state machine and its publishers on top of Raft), `state` (maps, locks, jobs and tasks on top of Raft),
`clients` (the same with processes that move between the nodes), `tasks` (tasks that misbehave, and workers that differ),
`actors` (actors that the cluster runs, with their turns, mailboxes and outbox), `keys` (an actor for each key, and timers),
`asks` (actors that wait for each other), `steps` (messages that run again), `orders` (orders that must end),
`refunds` (orders that undo their work, give up or are cancelled, while their code changes), `adoption` (the same, begun by 0.11.0),
`waits` (calls that sleep and wait for signals), `rows` (a key's rows and their followers), `membership` (gossip),
`founding` (identical replicas with partial DNS answers), `joining` (their replacement) and `cache`.
A failing seed prints the end of its trace and the command that repeats it; `--smaller` removes faults as long as the seed still fails.
At the end, a campaign counts how often each feature occurred, and fails if one never did in 1000 seeds.
"""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import nullcontext
from typing import NamedTuple

from tests.sim import cache_world, founding_world, joining_world
from tests.sim.acks_world import AllAcked
from tests.sim.bugs import ALL_BUGS, planted
from tests.sim.coverage import ENOUGH, groups, missing
from tests.sim.kernel import InvariantViolated
from tests.sim.membership_world import run_membership
from tests.sim.raft_world import RaftWorld, size_of
from tests.sim.registers import Registers
from tests.sim.rows import world as row_world
from tests.sim.smaller import smaller
from tests.sim.state import actor_world, adoption_world, ask_world, key_world, order_world, refund_world, step_world, task_world, wait_world
from tests.sim.state import world as state
from tests.sim.state.clients import ClientWorld

APPLICATIONS = {"raft": Registers, "publish": AllAcked}
ON_RAFT = {
    "state": state.StateWorld,
    "clients": ClientWorld,
    "tasks": task_world.TaskWorld,
    "actors": actor_world.ActorWorld,
    "keys": key_world.KeyWorld,
    "asks": ask_world.AskWorld,
    "steps": step_world.StepWorld,
    "orders": order_world.OrderWorld,
    "refunds": refund_world.RefundWorld,
    "adoption": adoption_world.AdoptionWorld,
    "waits": wait_world.WaitWorld,
    "joining": joining_world.JoiningWorld,
}
WITHOUT_RAFT = {"cache": cache_world.world_of, "founding": founding_world.FoundingWorld, "rows": row_world.RowWorld}
WORLDS = (
    "raft",
    "publish",
    "state",
    "clients",
    "tasks",
    "actors",
    "keys",
    "asks",
    "steps",
    "orders",
    "refunds",
    "adoption",
    "waits",
    "rows",
    "membership",
    "founding",
    "joining",
    "cache",
)
SIZES = {
    "actors": actor_world.size_of,
    "keys": key_world.size_of,
    "asks": key_world.size_of,
    "steps": key_world.size_of,
    "orders": key_world.size_of,
    "refunds": key_world.size_of,
    "adoption": key_world.size_of,
    "waits": key_world.size_of,
    "rows": lambda seed: row_world.NODES,
    "tasks": task_world.size_of,
    "cache": cache_world.size_of,
    "state": state.size_of,
    "clients": state.size_of,
    "founding": founding_world.size_of,
    "joining": joining_world.size_of,
}
# Among all worlds, these run only some seeds: others share most of their code.
EVERY = {
    "clients": 5,
    "joining": 9,
    "tasks": 3,
    "actors": 3,
    "keys": 3,
    "asks": 7,
    "steps": 7,
    "orders": 7,
    "refunds": 7,
    "adoption": 7,
    "waits": 7,
    "rows": 3,
}
REPORT_EVERY = 15.0  # seconds


class Job(NamedTuple):
    world: str
    seed: int
    nodes: int
    bug: str | None
    trace: int
    smaller: bool


class Outcome(NamedTuple):
    job: Job
    failed: bool
    steps: int = 0
    seen: Mapping[str, int] = {}


class Total:
    """The results of one world."""

    def __init__(self) -> None:
        self.runs = self.steps = 0
        self.failed: list[Job] = []
        self.seen: Counter[str] = Counter()

    def add(self, outcome: Outcome) -> None:
        self.runs += 1
        self.steps += outcome.steps
        self.seen.update(outcome.seen)
        if outcome.failed:
            self.failed.append(outcome.job)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=100, help="how many seeds to run")
    parser.add_argument("--seed", type=int, help="run only this seed, or start with it if --seeds is given, too")
    parser.add_argument("--world", choices=(*WORLDS, "all"), default="all")
    parser.add_argument("--nodes", type=int, choices=(1, 3, 5, 7), help="default: depends on the seed, mostly 3")
    parser.add_argument("--bug", choices=sorted(ALL_BUGS), help="plant a deliberate bug")
    parser.add_argument("--trace", type=int, default=40, help="trace lines to print for a failing seed")
    parser.add_argument("--smaller", action="store_true", help="for a failing seed: remove faults as long as it still fails")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1)
    options = parser.parse_args()
    if options.seed is not None and "--seeds" not in sys.argv:
        options.seeds = 1
    return options


def attempt(job: Job) -> Outcome:
    """Run one seed in one world, and explain a failure."""
    with planted(job.bug) if job.bug else nullcontext():
        if job.world in WITHOUT_RAFT:
            return without_raft(job)
        return membership(job) if job.world == "membership" else raft(job)


def membership(job: Job) -> Outcome:
    try:
        run_membership(job.seed, job.nodes)
    except Exception as problem:  # noqa: BLE001 - any exception is a finding
        explain(job, problem, "")
        return Outcome(job, True)
    return Outcome(job, False)


def without_raft(job: Job) -> Outcome:
    world = WITHOUT_RAFT[job.world](job.seed, job.nodes)
    try:
        world.run()
    except Exception as problem:  # noqa: BLE001 - any exception is a finding
        explain(job, problem, world.kernel.trace(job.trace))
        return Outcome(job, True)
    return Outcome(job, False, world.kernel.steps, dict(world.kernel.seen))


def raft(job: Job) -> Outcome:
    def make() -> RaftWorld:
        if job.world in APPLICATIONS:
            return RaftWorld(job.seed, job.nodes, APPLICATIONS[job.world])
        return ON_RAFT[job.world](job.seed, job.nodes)

    world = make()
    try:
        world.run()
    except Exception as problem:  # noqa: BLE001 - any exception is a finding
        if job.smaller:
            world, problem = smaller(make, world, problem)
        explain(job, problem, world.kernel.trace(job.trace))
        return Outcome(job, True)
    return Outcome(job, False, world.kernel.steps, dict(world.kernel.seen))


def again(job: Job) -> str:
    planting = f" --bug {job.bug}" if job.bug else ""
    return f"python -m tests.sim --world {job.world} --seed {job.seed} --nodes {job.nodes}{planting}"


def explain(job: Job, problem: Exception, trace: str) -> None:
    kind = "" if isinstance(problem, (InvariantViolated, AssertionError)) else " (not an invariant: the code itself failed)"
    print(
        f"{trace}\n{job.world}, seed {job.seed}, {job.nodes} nodes: {type(problem).__name__}{kind}: {problem}\nagain: {again(job)}",
        flush=True,
    )


def jobs(options: argparse.Namespace) -> Iterator[Job]:
    first = options.seed or 0
    worlds = WORLDS if options.world == "all" else (options.world,)
    for seed in range(first, first + options.seeds):
        for world in worlds:
            if len(worlds) > 1 and seed % EVERY.get(world, 1):
                continue
            size = SIZES.get(world, size_of)(seed)
            yield Job(world, seed, options.nodes or size, options.bug, options.trace, options.smaller)


def report(world: str, total: Total) -> list[str]:
    """Print the results of a world, and return its missing features."""
    print(f"{world}: {total.runs} seeds, {len(total.failed)} failed")
    for job in total.failed[:20]:
        print(f"  failed: {again(job)}")
    if world == "membership":
        return []
    print(f"  {total.steps} steps")
    for group, features in groups(world):
        print(f"  {group}: " + "; ".join(f"{total.seen[feature]} {feature}" for feature in features))
    return missing(world, total.seen)


def tune_garbage_collector() -> None:
    """Exclude imported objects from garbage collection, and collect rarely.

    A run leaves little garbage.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 20, 100)


def main() -> int:
    options = arguments()
    count = sum(1 for _ in jobs(options))
    totals: dict[str, Total] = {world: Total() for world in WORLDS if options.world in ("all", world)}
    began = last_report = time.perf_counter()
    with multiprocessing.get_context("fork").Pool(min(options.processes, count), tune_garbage_collector) as pool:
        for done, outcome in enumerate(pool.imap_unordered(attempt, jobs(options), chunksize=4), 1):
            totals[outcome.job.world].add(outcome)
            now = time.perf_counter()
            if now - last_report >= REPORT_EVERY:
                last_report = now
                failed = sum(len(total.failed) for total in totals.values())
                rate = done / (now - began)
                left = (count - done) / rate
                print(
                    f"  {done} of {count} runs, {now - began:.0f} s, {rate:.1f} per second, about {left:.0f} s left, {failed} failed",
                    flush=True,
                )
    taken = time.perf_counter() - began
    missing_features = {world: report(world, total) for world, total in totals.items()}
    seeds, runs = options.seeds, sum(total.runs for total in totals.values())
    print(f"{seeds} seeds, {runs} runs in {taken:.1f} s: {runs / taken:.1f} runs, {seeds / taken:.1f} seeds per second")
    failed = any(total.failed for total in totals.values())
    for world, features in missing_features.items():
        if features:
            fatal = options.seeds >= ENOUGH and not options.bug
            failed |= fatal
            print(f"{world}: {'FAILED, never seen' if fatal else f'not seen (must be in {ENOUGH} seeds)'}: {', '.join(features)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())

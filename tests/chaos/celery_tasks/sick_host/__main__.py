"""Make one host of three sick, while chains, chords, locks and an actor run.

Run it as root with `python -m tests.chaos.celery_tasks.sick_host`.
It prints the figures and all violations of each fault.
After a violation, it ends with exit code 1, and keeps the logs and notes.

This third part of `make chaos-celery` needs iproute2, nftables and Prometheus. Three hosts and a client run chains, chords, `cache.lock`
and a `ClusterActor`. The leader, and then a follower, has a full disk, dropped incoming connections and a frozen node, for 90 s each.

Every accepted workflow must finish, no step may run twice, and no rival may get a held lock. The other machines must serve again within
20 s, and a shipped alert must name the sick host.

Unless you add `--no-restarts`, the sick host's worker also gets SIGTERM during each fault, and SIGKILL 30 s later. Then a workflow may
repeat steps if that worker began one after SIGTERM, and may stay unfinished if the kill hit a running step.

For a short run, add `--faults disk --roles leader --seconds 30`. Below 90 s, the alerts get shorter durations.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import random
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from tests.chaos.bank.stage import CLIENT, MACHINES
from tests.chaos.campaign import Tell
from tests.chaos.celery_tasks.sick_host import checks
from tests.chaos.celery_tasks.sick_host.checks import HELD, RELEASE, ROUND, SERVE_WITHIN, SERVICES, Restart
from tests.chaos.celery_tasks.sick_host.site import Site
from tests.chaos.remote import NODES
from tests.chaos.tasks import run_and_report
from tests.support import networks
from tests.support.processes import disks, prometheus
from tests.support.waiting import eventually

FAULTS: Final = {"disk": Site.full_disk, "firewall": Site.firewall, "frozen": Site.frozen_node}
ROLES: Final = ("leader", "follower")
SECONDS: Final = 90.0  # of a fault. The shipped alerts need that long
RESTART_AFTER: Final = 5.0  # seconds of a fault. By then tasks wait, and their leases have not ended
PATIENCE: Final = 90.0  # seconds for each wait outside a fault


def healthy_leader(site: Site, since: float) -> str:
    """Return the leader, if all hosts agree on it and have a spare voter."""
    latest = {note.machine: (note.label, note.value) for note in site.notes(since) if note.kind == "status"}
    leader, _ = latest.get(NODES[0], ("", 0))
    return leader if all(latest.get(host) == (leader, 1) for host in NODES) else ""


class Round:
    """One fault, from a healthy cluster to the end of all its workflows."""

    def __init__(self, site: Site, tell: Tell) -> None:
        self.site = site
        self.tell = tell
        self.since = time.monotonic()
        self.violations: list[str] = []
        self.all_notes: list[checks.Note] = []  # of all rounds, since a repeat may come late

    def expect(self, condition: Callable[[], object], what: str) -> None:
        try:
            eventually(condition, what, PATIENCE, longest_pause=0.5)
        except AssertionError:
            self.violations.append(f"not within {PATIENCE:g} s: {what}")

    def all_serve(self, since: float) -> bool:
        now = time.monotonic()
        return max(checks.longest_gaps(self.site.notes(since), MACHINES, since, now).values()) < now - since

    def all_finish(self) -> bool:
        # A send may still be under way when the round ends. So these very notes are judged, and the next round has the later ones.
        self.all_notes = self.site.notes()
        return not checks.unfinished(self.all_notes, self.site.restarts)

    def holders(self) -> set[str]:
        return {note.machine for note in self.site.notes(self.since) if note.kind == "holding"}

    def prepare(self) -> str:
        """Begin the load, and return the leader."""
        site = self.site
        (site.directory / RELEASE).unlink(missing_ok=True)
        (site.directory / ROUND).write_text(str(self.since))
        self.expect(lambda: self.holders() == set(MACHINES), "a task on each machine holds a lock")
        (site.directory / HELD).write_text(" ".join(self.holders()))
        self.expect(partial(self.all_serve, self.since), "all machines serve before the fault")
        self.expect(lambda: len(site.prometheus.query("up == 1")) == len(NODES), "Prometheus scrapes all hosts")
        return eventually(partial(healthy_leader, site, time.monotonic()), "a healthy cluster", PATIENCE)

    def endure(self, fault: str, sick: str, seconds: float, restarts: bool) -> None:
        site = self.site
        earlier = site.alerts()  # these count only if they end and fire again
        fired: dict[tuple[str, str], float] = {}
        restart: Future[Restart] | None = None
        with FAULTS[fault](site, sick), ThreadPoolExecutor(1) as platform:  # the fault lasts until the restart is over
            began = time.monotonic()
            while (elapsed := time.monotonic() - began) < seconds:
                if restarts and restart is None and elapsed > RESTART_AFTER:
                    restart = platform.submit(site.restart_worker, sick)
                if elapsed > seconds / 2:
                    self.release_locks()
                firing = site.alerts()
                earlier &= firing
                for alert in sorted(firing - earlier):
                    fired.setdefault(alert, elapsed)
                time.sleep(0.5)
        if restart is not None:
            self.judge(restart.result())
        self.tell("  alerts: " + ", ".join(f"{name}({host}) after {after:.0f} s" for (name, host), after in fired.items()))
        if all(host != sick for _, host in fired):
            self.violations.append(f"no alert has named {sick}")
        gaps = checks.longest_gaps(site.notes(began), MACHINES, began, began + seconds)
        for machine in MACHINES:
            self.tell(f"  longest gaps on {machine}: " + ", ".join(f"{each} {gaps[machine, each]:.1f} s" for each in SERVICES))
        for (machine, service), gap in gaps.items():
            if machine != sick and gap > SERVE_WITHIN:
                self.violations.append(f"{machine} has served no {service} for {gap:.1f} s")

    def judge(self, restart: Restart) -> None:
        running = sorted(checks.cut_off(self.site.notes(self.since), [restart]))
        ending = f"was killed in steps of {running}" if restart.killed else "has ended"
        self.tell(f"  the worker on {restart.machine} {ending} after {restart.ended - restart.began:.1f} s")
        if restart.killed and not running:
            self.violations.append(f"the worker on {restart.machine} has ignored SIGTERM, although it ran no task")

    def release_locks(self) -> None:
        (self.site.directory / HELD).write_text("")
        (self.site.directory / RELEASE).touch()

    def recover(self) -> None:
        site = self.site
        repaired = time.monotonic()
        self.release_locks()
        self.expect(lambda: self.all_serve(repaired) and healthy_leader(site, repaired), "all machines serve after the fault")
        self.tell(f"  recovery: {time.monotonic() - repaired:.1f} s")
        (site.directory / ROUND).write_text("")
        self.expect(self.all_finish, "all workflows finish")
        notes = site.notes(self.since)
        counts = Counter(note.kind for note in notes)
        self.tell(f"  {counts['accepted']} workflows accepted, {counts['step']} steps, {counts['ticket']} answers of the actor")
        if site.restarts:
            runs = Counter((note.label, note.value) for note in notes if note.kind == "step")
            repeats = sum(count > 1 for count in runs.values())
            self.tell(f"  {repeats} steps ran twice; unfinished after a kill in a running step: {sorted(checks.unfinished(notes))}")
        refused = Counter(f"{note.machine} {note.label} {note.value.partition('(')[0]}" for note in notes if note.kind == "refused")
        self.tell(f"  failed calls: {dict(sorted(refused.items()))}")


def run(given: argparse.Namespace, directory: Path, tell: Tell) -> Counter[str]:
    rng = random.Random(given.seed)
    violations: list[str] = []
    reported: set[str] = set()
    with contextlib.ExitStack() as ending:
        site = Site(directory, ending, prometheus.RULES.read_text() if given.seconds >= SECONDS else prometheus.scaled_rules())
        for host in NODES:
            site.start(host)
        eventually(partial(healthy_leader, site, 0.0), "the hosts form a cluster", PATIENCE)
        site.start(CLIENT)
        for role, fault in itertools.product(given.roles, given.faults):
            current = Round(site, tell)
            leader = current.prepare()
            sick = leader if role == "leader" else rng.choice([host for host in NODES if host != leader])
            tell(f"{fault} on the {role} {sick} for {given.seconds:g} s")
            current.endure(fault, sick, given.seconds, given.restarts)
            current.recover()
            wrong = set(checks.wrong_results(current.all_notes, site.restarts))
            wrong |= {f"{name} has ended with {each.returncode}" for name, each in site.processes.items() if each.poll() is not None}
            for violation in (*current.violations, *sorted(wrong - reported)):
                tell(f"  VIOLATION: {violation}")
                violations.append(f"{fault} on the {role} {sick}: {violation}")
            reported |= wrong
        assert not violations, "\n".join([f"{len(violations)} violations", *violations])
        return Counter(note.kind for note in site.notes() if note.kind in ("accepted", "finished", "step", "ticket", "refused"))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.celery_tasks.sick_host", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--faults", nargs="+", choices=list(FAULTS), default=list(FAULTS), help="all by default")
    parser.add_argument("--roles", nargs="+", choices=ROLES, default=ROLES, help="of the sick host; both by default")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="of each fault (%(default)s); with fewer, alerts fire sooner too")
    parser.add_argument("--no-restarts", dest="restarts", action="store_false", help="restart no worker, so that no step may run twice")
    parser.add_argument("--seed", type=int, default=int(time.time()), help="chooses the follower")
    parser.add_argument("--unshared", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if not given.unshared:
        if missing := networks.missing_requirement() or disks.missing_requirement() or prometheus.MISSING:
            sys.exit(missing)
        if not shutil.which("nft"):
            sys.exit("nft is not installed: apt-get install nftables")
        os.execvp("unshare", ["unshare", "--mount", "--net", *sys.orig_argv, "--unshared"])
    run_and_report("sick-host", given.seed, partial(run, given))


if __name__ == "__main__":
    main()

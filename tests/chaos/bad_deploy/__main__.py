"""Deploy a method that raises, roll it back, and repair the keys as the runbook says.

This is the third part of `make chaos-actors`. It needs iproute2 and Prometheus.
Run it as root, with `python -m tests.chaos.bad_deploy [--keys N] [--seconds S]`. Each machine has a network namespace.
`customers.check` has the rules. A violation ends the run with exit code 1 and keeps the logs.

Three hosts have 10,000 keys that ask and have timers, half of them with `strict=False`. A deploy lets one method raise for two
minutes, and a shipped critical alert must fire for both classes. The campaign then follows the runbook with the real commands, and kills
the leader during the requeue. Each message must take effect once, and only a dead letter may lose its place.

For a short run, add `--keys 1000 --seconds 15`. Below 120 s, the alerts get shorter durations, and `repl_attempts` is 3.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Final

from tests.chaos.bad_deploy.customers import CLASSES, LENIENT, STRICT, VAULT, DeployedBugError, check
from tests.chaos.bad_deploy.stage import Service
from tests.chaos.ledger.stage import PATIENCE
from tests.chaos.remote import NODES
from tests.chaos.tasks import Tell, run_and_report
from tests.support import networks
from tests.support.processes import prometheus
from tests.support.waiting import eventually

SECONDS: Final = 120.0  # of the outage. A shorter one gets shorter alerts and retries


def interrupt_requeue(service: Service, letters: int, tell: Tell) -> None:
    """Kill the leader's host once a requeue has closed some letters, but not all."""
    leader = service.leader()
    service.contact = next(host for host in NODES if host != leader)
    service.measure()
    command = service.begin("requeue", LENIENT)
    left = letters

    def has_begun() -> bool:
        nonlocal left
        left = service.open_letters(LENIENT)
        return left < letters or command.poll() is not None

    eventually(has_begun, "the requeue begins", PATIENCE, longest_pause=0.005)
    service.kill([leader])
    output = "".join(command.communicate(timeout=PATIENCE)).strip()
    assert 0 < left < letters, f"the kill has missed the requeue of {letters} letters; try more keys. The command says: {output}"
    assert "Traceback" not in output, output
    tell(f"the leader {leader} is killed with {left} of {letters} letters left; the command exits with {command.returncode}: {output}")
    service.start(leader)
    service.wait_ready()


def repair(service: Service, count: int, tell: Tell) -> int:
    """Follow the runbook. Returns the number of letters."""
    for name in CLASSES:
        service.operate("pause", name)
    assert DeployedBugError.__name__ in service.operate("letters", LENIENT)
    assert f"{STRICT}-" in service.operate("keys", STRICT, "--stuck")
    service.roll_out(is_bad=False)
    service.send("after", count)  # these must not overtake the messages that wait for a retry
    for name in CLASSES:
        service.operate("resume", name)
        tell(f"retry {name}: {service.operate('retry', name)}")
    letters = service.open_letters(LENIENT)
    interrupt_requeue(service, letters, tell)
    tell(f"requeue again: {service.operate('requeue', LENIENT)}")
    service.wait_idle(*CLASSES, VAULT)
    assert not any(map(service.open_letters, (*CLASSES, VAULT))), "letters are still open"
    return letters


def run(count: int, seconds: float, directory: Path, tell: Tell) -> Counter[str]:
    """Return the figures for `count` keys of each class. Raises AssertionError."""
    is_short = seconds < SECONDS
    with contextlib.ExitStack() as ending:
        service = Service(directory, ending, prometheus.scaled_rules() if is_short else prometheus.RULES.read_text())
        if is_short:
            service.environment["COTERIE_REPL_ATTEMPTS"] = "3"
        for host in NODES:
            service.start(host)
        service.wait_ready()
        service.send("before", count)
        service.wait_idle(*CLASSES)
        assert not any(map(service.critical_alerts, CLASSES)), "an alert fires for the good version"
        tell("the good version works")

        service.roll_out(is_bad=True)
        tell("all hosts have the bad version")
        service.send("during", count, seconds)
        alerts = {name: service.critical_alerts(name) for name in CLASSES}
        # A busy machine needs longer for all attempts, and the requeue must have enough letters to be interrupted.
        eventually(lambda: service.open_letters(LENIENT) >= count // 2, "half of the keys have a letter", 3 * PATIENCE, longest_pause=1.0)
        tell(f"the rollback begins; critical alerts after {seconds:g} s: {alerts}")
        figures = Counter({"keys": count * len(CLASSES), "letters": repair(service, count, tell)})

        vaults = service.export(VAULT)
        for name in CLASSES:
            figures[f"keys of {name} out of order"] = check(name, count, service.export(name), vaults)
        tell(f"each message has taken effect once, and those of {STRICT} in order")
        service.check_logs()
        assert all(alerts.values()), f"a class had no critical alert before the rollback: {alerts}"
        service.measure()
        figures["payments"] = sum(len(vault.entries) for vault in vaults.values())
        figures["peak MiB of a node"] = round(service.peak)
        return figures


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.bad_deploy", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--keys", type=int, default=10_000, help="of both classes together (%(default)s)")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="for which all hosts have the bad version (%(default)s)")
    parser.add_argument("--unshared", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if not given.unshared:
        if missing := networks.missing_requirement() or prometheus.MISSING:
            sys.exit(missing)
        os.execvp("unshare", ["unshare", "--mount", "--net", *sys.orig_argv, "--unshared"])
    run_and_report("bad-deploy", 0, partial(run, given.keys // len(CLASSES), given.seconds))


if __name__ == "__main__":
    main()

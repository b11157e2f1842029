"""Runs what CI leaves out, in parts that take up to an hour: `make release`.

It runs every part, even after a failure, and remembers in build/release which ones have passed on this commit.
The next run continues with the others. With uncommitted changes, it neither uses nor stores any result.
The exit code is 0 if all chosen parts have passed, 1 if one has failed, and 3 if none has failed but one has not run.
"""

from __future__ import annotations

import argparse
import contextlib
import enum
import importlib.util
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.support import networks, seaweed
from tests.support.processes import disks
from tests.support.releases import COMMITS

ROOT: Final = Path(__file__).resolve().parent.parent
# A part that runs for this many seconds hangs, and fails.
TIME_LIMIT: Final = 3600.0
# A part that is stopped has this many seconds to remove its processes, disks and networks.
GRACE: Final = 60.0
# These variables would make a part run fewer tests, seeds or examples.
SHORTENING: Final = ("COTERIE_TEST_CAMPAIGNS", "PYTEST_ADDOPTS", "MAKEFLAGS")
# CI runs the long tests that have the marker `integration`, and a quarter of the seeds and examples of the others.
LEFT_OUT: Final = "(long or campaign or hypothesis) and not integration"

# A need returns what this machine lacks, or "" if it lacks nothing.
Need = Callable[[], str]


@dataclass(frozen=True)
class Part:
    """One command that passes or fails as a whole."""

    # A name such as "chaos-full/0.4.0" puts the part into the group "chaos-full".
    name: str
    command: tuple[str, ...]
    needs: tuple[Need, ...] = ()

    def has_name(self, name: str) -> bool:
        """Return whether `name` means this part or its group."""
        return name in (self.name, self.name.partition("/")[0])


def program(name: str) -> Need:
    return lambda: "" if shutil.which(name) else f"the program {name} is not installed"


def root() -> str:
    return networks.missing_requirement() or disks.missing_requirement()


def postgres() -> str:
    return "" if any(Path("/usr/lib/postgresql").glob("*/bin")) else "the Debian package postgresql is not installed"


def history() -> str:
    missing = [commit for commit in COMMITS.values() if output_of(ROOT, "git", "cat-file", "-t", commit) != "commit"]
    return f"this is no git clone with the released commit {missing[0]}" if missing else ""


def docker() -> str:
    has_answered = all(output_of(ROOT, "docker", *words) for words in (["compose", "version"], ["version"]))
    return "" if has_answered else "no Docker engine with the Compose plugin answers"


def uwsgi() -> str:
    return "" if Path(sys.executable).with_name("uwsgi").exists() else "the extra uwsgi-tests is not installed"


def wagtail() -> str:
    return "" if importlib.util.find_spec("wagtail") else "the extra wagtail-tests is not installed"


def cosmic_ray() -> str:
    return "" if importlib.util.find_spec("cosmic_ray") else "the extra mutation-tests is not installed"


GO: Final = program("go")
CHROMIUM: Final = program("chromium")
NFT: Final = program("nft")
PROMETHEUS: Final = program("prometheus")
REDIS: Final = program("redis-server")


def module(name: str, arguments: str, *needs: Need) -> Part:
    """Return a part that runs `python -m` with these arguments."""
    return Part(name, (sys.executable, "-m", *shlex.split(arguments)), needs)


def pytest(name: str, paths: str, *needs: Need, workers: int = 3) -> Part:
    """Return a part with the tests in these paths that CI leaves out, except those that must run alone."""
    parallel = f"-n {workers} --dist loadfile --max-worker-restart 1" if workers > 1 else ""
    return module(name, f"pytest {parallel} -m '{LEFT_OUT} and not alone' {paths}", *needs)


def features(*names: str) -> str:
    return " ".join(f"tests/features/{name}" for name in names)


UPGRADES: Final = "tests/features/upgrades"
PROGRAM_SETS: Final = "--set failures --set paths --set waiting --set asks --set showing --set tasks --set timeouts"
ADOPTED: Final = "--set adopted --stride 5"
UNDER_LOAD: Final = f"{UPGRADES}/test_upgrade.py"
WAGTAIL: Final = "tests/features/django/test_wagtail.py"
SICK_HOST: Final = "tests.chaos.celery_tasks.sick_host"
WORLDS: Final = (
    *("raft", "publish", "state", "clients", "tasks", "actors", "keys", "asks"),
    *("steps", "orders", "refunds", "adoption", "waits", "rows", "membership", "founding", "joining", "cache"),
)

PARTS: Final = (
    pytest("tests/unit", "tests/unit", GO),
    pytest("tests/sim", "tests/sim tests/scenarios tests/histories"),
    pytest("tests/actors", features("actors", "examples", "testing"), root, CHROMIUM),
    pytest("tests/tasks", features("tasks", "jobs", "workers")),
    pytest("tests/topics", features("topics", "handlers", "maps", "locks", "shared_state", "cache", "broadcasts"), CHROMIUM, REDIS),
    pytest("tests/celery", features("celery"), root, REDIS),
    pytest("tests/django", f"{features('django', 'servers', 'side_effects')} --ignore={WAGTAIL}", postgres),
    pytest("tests/cluster", features("cluster", "node", "clients", "cli"), root, NFT),
    pytest("tests/storage", features("storage", "security"), root),
    pytest("tests/monitoring", features("monitoring", "management"), root, CHROMIUM, PROMETHEUS),
    pytest("tests/guides", f"tests/guides {features('compatibility')}", REDIS, PROMETHEUS, program("nats-server")),
    pytest("tests/deploy", "tests/deploy", root, program("systemd-nspawn"), program("cron")),
    pytest("tests/faults", "tests/chaos tests/known_failures", root, GO),
    pytest("tests/interop", "tests/interop", GO),
    pytest("tests/wagtail", WAGTAIL, wagtail, postgres, workers=1),
    module("tests/alone", f"pytest -m '{LEFT_OUT} and alone' tests", root, CHROMIUM, PROMETHEUS, program("strace")),
    # The parts above skip their cases with uWSGI if it is missing. This part then shows that those cases have not run.
    module("uwsgi", f"pytest -m long -k uwsgi {features('django', 'servers', 'workers')}", uwsgi),
    pytest("upgrades/under-load", UNDER_LOAD, history, workers=1),
    pytest("upgrades/features", f"{UPGRADES} --ignore={UNDER_LOAD}", history, workers=2),
    module("mutations", "tools.mutations", cosmic_ray),
    module("demo", "examples.demo"),
    # The simulator is divided by worlds, because only a run of 1,000 seeds or more checks that each kind of event has occurred.
    *(module(f"sim/{world}", f"tests.sim --world {world} --seeds 2000") for world in WORLDS),
    # The id of a program is a hash in hexadecimal digits, so its first digit divides the programs evenly.
    *(module(f"programs/{a}{b}", f"tests.sim.programs {a} {b} {PROGRAM_SETS}") for a, b in zip("02468ace", "13579bdf", strict=True)),
    *(module(f"adopted/{a}{b}", f"tests.sim.programs {a} {b} {ADOPTED}", history) for a, b in zip("02468ace", "13579bdf", strict=True)),
    module("chaos/3-nodes", "tests.chaos --nodes 3 --rounds 60", root),
    module("chaos/5-nodes", "tests.chaos --nodes 5 --rounds 40", root),
    module("chaos-actors/bank", "tests.chaos.bank", root),
    module("chaos-actors/ledger", "tests.chaos.ledger", root, history),
    module("chaos-actors/bad-deploy", "tests.chaos.bad_deploy", root, PROMETHEUS),
    module("chaos-actors/approvals", "tests.chaos.approvals", root),
    module("chaos-actors/payout", "tests.chaos.payout", root),
    module("chaos-examples/lost-host", "tests.chaos.examples"),
    module("chaos-examples/subscriptions", "tests.chaos.examples.subscriptions", postgres),
    module("chaos-examples/restore", "tests.chaos.examples.restore", postgres),
    module("chaos-records", "tests.chaos.kept_records"),
    module("chaos-tasks", "tests.chaos.tasks"),
    module("chaos-celery/kills", "tests.chaos.celery_tasks"),
    module("chaos-celery/bad-days", "tests.chaos.celery_tasks.bad_days", root),
    module("chaos-celery/sick-host", f"{SICK_HOST} --no-restarts", root, NFT, PROMETHEUS),
    module("chaos-celery/sick-host-restarts", f"{SICK_HOST} --seconds 40", root, NFT, PROMETHEUS),
    module("chaos-full/faults", "tests.chaos.full"),
    *(module(f"chaos-full/{version}", f"tests.chaos.full --upgrade {version}", history) for version in ("0.4.0", "0.5.0", "0.6.0")),
    module("chaos-damage", "tests.chaos.damage"),
    module("chaos-bits", "tests.chaos.damage.sweep", history),
    module("chaos-clients", "tests.chaos.remote", root),
    module("chaos-replicas", "tests.chaos.replicas", root),
    module("chaos-deploys", "tests.chaos.deploys"),
    module("chaos-archive", "tests.chaos.archive", lambda: seaweed.missing_requirement() or disks.missing_requirement()),
    module("stress", "tests.chaos.stress", root),
    module("failover", "tests.chaos.failover", GO),
    module("calm", "tests.chaos.calm"),
    module("endurance", "tests.chaos.endurance", postgres),
    # This campaign stays whole, because only a whole run checks that no procedure of the manual is left out.
    module("containers", "tests.chaos.containers", docker),
)


class Outcome(enum.Enum):
    PASSED = "passed"
    FAILED = "FAILED"
    NOT_RUN = "NOT RUN"


@dataclass(frozen=True)
class Result:
    outcome: Outcome
    detail: str


def output_of(folder: Path, *command: str) -> str | None:
    """Return what a command prints, or None if it is missing or fails."""
    try:
        return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True).stdout.strip()
    except OSError, subprocess.CalledProcessError:
        return None


def clean_commit(tree: Path) -> str | None:
    """Return the commit that the files are equal to, or None if there is none."""
    if output_of(tree, "git", "status", "--porcelain", "--untracked-files=normal") != "":
        return None
    return output_of(tree, "git", "rev-parse", "HEAD")


class Passes:
    """The parts that have passed on the current commit. Each has a file with its duration."""

    def __init__(self, tree: Path) -> None:
        self._tree = tree
        self.commit = clean_commit(tree)

    def _file(self, part: Part) -> Path | None:
        # Somebody may edit or commit during a run. A result then says nothing about the commit that the run began with.
        if self.commit is None or clean_commit(self._tree) != self.commit:
            return None
        return self._tree / "build" / "release" / self.commit / part.name

    def find(self, part: Part) -> Result | None:
        file = self._file(part)
        return Result(Outcome.PASSED, f"earlier, {file.read_text()}") if file and file.exists() else None

    def forget(self, part: Part) -> None:
        if file := self._file(part):
            file.unlink(missing_ok=True)

    def add(self, part: Part, detail: str) -> None:
        if file := self._file(part):
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(detail)


def execute(part: Part, tree: Path, time_limit: float) -> Result:
    """Run a part's command to its end, or stop it at the time limit."""
    variables = {name: value for name, value in os.environ.items() if name not in SHORTENING}
    # Many container images set this. Each restarted node would then compile all modules again, and miss the campaign's deadlines.
    variables.pop("PYTHONDONTWRITEBYTECODE", None)
    began = time.monotonic()
    try:
        # In a session of its own, the command gets Ctrl-C only once, from `stop`. A second one would interrupt its clean-up.
        process = subprocess.Popen(part.command, cwd=tree, env=variables, stdin=subprocess.DEVNULL, start_new_session=True)
    except OSError as error:
        return Result(Outcome.FAILED, str(error))
    try:
        code = process.wait(time_limit)
    except subprocess.TimeoutExpired:
        return Result(Outcome.FAILED, f"stopped after {time_limit:g} s")
    finally:
        stop(process)
    took = f"in {time.monotonic() - began:.0f} s"
    return Result(Outcome.FAILED, f"exit code {code}, {took}") if code else Result(Outcome.PASSED, took)


def stop(process: subprocess.Popen[bytes]) -> None:
    """End a command and the rest of its process group, which would disturb the next part."""
    with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
        os.killpg(process.pid, signal.SIGINT)
        process.wait(GRACE)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def run(part: Part, tree: Path, passes: Passes, time_limit: float) -> Result:
    """Run a part if this machine has what it needs, and remember a pass."""
    if missing := [reason for need in part.needs if (reason := need())]:
        return Result(Outcome.NOT_RUN, "; ".join(missing))
    print(f"== {part.name}: {shlex.join(part.command)}", flush=True)
    passes.forget(part)
    result = execute(part, tree, time_limit)
    if result.outcome is Outcome.PASSED:
        passes.add(part, result.detail)
    return result


def line_of(part: Part, result: Result) -> str:
    return f"{result.outcome.value:<8} {part.name:<32} {result.detail}"


def summarize(results: dict[Part, Result], commit: str | None) -> int:
    """Print the results, and return the exit code."""
    print(f"\n== summary for {commit or 'uncommitted files, whose results are not remembered'}")
    for part, result in results.items():
        print(line_of(part, result))
    counts = Counter(result.outcome for result in results.values())
    print(", ".join(f"{counts[outcome]} {outcome.value.lower()}" for outcome in Outcome))
    if counts[Outcome.FAILED]:
        return 1
    return 3 if counts[Outcome.NOT_RUN] else 0


def main(arguments: Sequence[str], parts: Sequence[Part] = PARTS, tree: Path = ROOT) -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.release", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="run only these parts or groups, even if they have passed")
    parser.add_argument("--list", action="store_true", help="print the parts and their commands, and run none")
    parser.add_argument("--time-limit", type=float, default=TIME_LIMIT, metavar="SECONDS", help="of each part (%(default)s)")
    options = parser.parse_args(arguments)
    for name in options.names:
        if not any(part.has_name(name) for part in parts):
            parser.error(f"no part or group has the name {name!r}; --list prints the names")
    chosen = [part for part in parts if not options.names or any(map(part.has_name, options.names))]
    passes = Passes(tree)

    if options.list:
        for part in chosen:
            command = shlex.join(part.command).replace(sys.executable, "python")
            print(f"{'passed' if passes.find(part) else 'to run':<8} {part.name:<32} {command}")
        return 0

    results = dict.fromkeys(chosen, Result(Outcome.NOT_RUN, "the run was interrupted"))
    earlier = {} if options.names else {part: result for part in chosen if (result := passes.find(part))}
    results |= earlier
    with contextlib.suppress(KeyboardInterrupt):
        for part in chosen:
            if part not in earlier:
                results[part] = run(part, tree, passes, options.time_limit)
                print("==", line_of(part, results[part]), flush=True)
    return summarize(results, passes.commit if clean_commit(tree) == passes.commit else None)


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))

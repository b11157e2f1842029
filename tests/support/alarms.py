"""Tells the log lines that alarm from those that only state a change of the cluster."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

# Without a configuration of logging, only warnings and errors appear, and they have no prefix.
STATEMENTS: Final = (
    r"coterie runs a single node for development in .*",
    r"this node founds a new, empty cluster in .*",
    r"\S+ leads (again, )?in term \d+.*",  # a busy machine may cause an election at any time
    r"member \S+ at \S+ (has stopped|is back|joined the cluster)",
    r"\S+ at \S+ joined the quorum as a voter.*",
    r"no leader for \d+ s: .* stopped, so writes wait for a quorum",
    r"\S+ .*, asked by \S+: .*",  # the audit log
    r"the disk of the .*",  # it may be slow on the machine of the test
)
DIFFERENCE: Final = re.compile(r"(is the odd replica|no majority tells which is right).*")


def alarms(log: str, *expected: str) -> list[str]:
    """Return the lines that are no plain statement, and match no pattern of `expected`."""
    harmless = re.compile("|".join(f"(?:{pattern})" for pattern in (*STATEMENTS, *expected)))
    return [line for line in log.splitlines() if line and not harmless.fullmatch(line)]


def assert_replicas_agree(directory: Path) -> None:
    """Check that no node with a log below this directory has reported a difference."""
    for path in (*directory.rglob("*.log"), *directory.rglob("*stderr")):
        found = DIFFERENCE.search(path.read_text(errors="replace"))
        assert found is None, f"{path}: {found[0]}"

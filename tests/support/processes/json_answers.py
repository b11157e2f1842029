"""The answers of `coterie` as JSON."""

from __future__ import annotations

import json
from typing import Any

from tests.support.processes.commands import clusterctl


def answer(*words: str) -> Any:
    done = clusterctl(*words, "--output", "json")
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)

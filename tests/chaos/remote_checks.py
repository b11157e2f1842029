"""Checks the histories of the campaign with clients. `remote_program` writes them.

Each function raises AssertionError for a violation, and returns figures.
"""

from __future__ import annotations

import bisect
import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any

from coterie.sdk.shared.views import RESOLUTION
from tests.support.lines import complete_lines

History = dict[str, list[list[Any]]]  # {kind: [[client, values…], …]}; the rows of one client are in order


def read_history(paths: Iterable[Path]) -> History:
    history: History = defaultdict(list)
    for path in paths:
        for line in complete_lines(path):
            kind, *row = json.loads(line)
            history[kind].append(row)
    return history


def by_client(rows: Iterable[list[Any]]) -> dict[str, list[list[Any]]]:
    grouped = defaultdict(list)
    for client, *values in rows:
        grouped[client].append(values)
    return grouped


def check_holders(history: History) -> Counter[str]:
    """No check succeeds after a later token of the same item was granted, and no token is granted twice."""
    granted: dict[str, dict[int, float]] = defaultdict(dict)
    for client, item, token, time in history["granted"]:
        assert token not in granted[item], f"{item}: {client} got the token {token} a second time"
        granted[item][token] = time
    replaced = {}  # {(item, token): when a higher token was first granted}
    for item, times in granted.items():
        tokens = sorted(times, reverse=True)
        replaced |= {
            (item, token): time for token, time in zip(tokens[1:], accumulate((times[each] for each in tokens), min), strict=False)
        }
    for client, item, token, time in history["checked"]:
        late = time - replaced.get((item, token), time)
        assert late <= 0, f"{item} had two holders: {client} relied on the token {token} {late:.3f} s after the next grant"
    figures = Counter(f"{item.split()[0]} grants" for _, item, _, _ in history["granted"])
    return figures + Counter({"checks of items": len(history["checked"])})


def check_tasks(history: History, results: Mapping[str, Any]) -> Counter[str]:
    """Each acknowledged task has run, and has its result."""
    attempts = Counter(item for _, item, _, _ in history["granted"] if item.startswith("task "))
    for _, task, number in history["enqueued"]:
        assert attempts[f"task {task}"] and results.get(task) == number * number, f"the task {task} is lost: {results.get(task)}"
    return Counter({"tasks": len(history["enqueued"]), "repeated attempts": attempts.total() - len(attempts)})


def check_views(history: History) -> Counter[str]:
    """A view never goes back, and has every change that was acknowledged before its age."""
    puts = sorted((time, revision) for _, revision, time in history["put"])
    newest = list(accumulate((revision for _, revision in puts), max))
    for client, samples in by_client(history["view"]).items():
        for (_, _, before), (_, _, after) in pairwise(samples):
            assert before <= after, f"the view of {client} went back from revision {before} to {after}"
        for time, age, revision in samples:
            count = bisect.bisect_left(puts, (time - max(age, RESOLUTION),))
            assert not count or revision >= newest[count - 1], f"the view of {client} lacked revision {newest[count - 1]} at the age {age}"
    return Counter(
        {"puts": len(puts), "views sampled": len(history["view"]), "views with an age": sum(row[2] > 0 for row in history["view"])}
    )


def check_watches(history: History) -> Counter[str]:
    """A watch yields no change twice, and skips none without a snapshot."""
    revisions, figures = sorted(revision for _, revision, _ in history["put"]), Counter[str]()
    for client, changes in by_client(history["watched"]).items():
        for (before, _), (after, snapshot) in pairwise(changes):
            figures["later snapshots of watches"] += snapshot
            assert before < after or (snapshot and before == after), f"the watch of {client} yielded {after} after {before}"
            missed = revisions[bisect.bisect_right(revisions, before) : bisect.bisect_left(revisions, after)]
            assert snapshot or not missed, f"the watch of {client} skipped the revisions {missed}"
    return figures


def check_records(history: History) -> Counter[str]:
    """Each client gets each record once and in order. The function for the cluster misses none."""
    for client, records in by_client(history["process"]).items():
        for (before,), (after,) in pairwise(records):
            assert after == before + 1, f"{client} got record {after} after {before}"
    published, handled = [seq for _, seq in history["published"]], Counter(seq for _, seq in history["cluster"])
    assert len(set(published)) == len(published), "two publishes got the same record"
    assert not (missed := set(published) - handled.keys()), f'the function with each="cluster" missed {sorted(missed)[:10]}'
    return Counter({"records": len(published), "records repeated in the cluster": handled.total() - len(handled)})


def count_moves(history: History) -> int:
    return sum(before[0] != after[0] for reports in by_client(history["node"]).values() for before, after in pairwise(reports))

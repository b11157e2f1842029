"""The rules of the campaign with a sick host, as functions of the notes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Any, Final, NamedTuple

# Files that all machines share:
NOTES: Final = "notes"
ROUND: Final = "round"  # the name of the round. The load pauses while it is empty
HELD: Final = "held"  # the names of the locks that rivals must find taken
RELEASE: Final = "release"  # once it exists, their holders leave

PARTS: Final = ["box", "label"]  # the header of a chord
SERVICES: Final = ("chain", "chord", "lock", "actor")
SERVE_WITHIN: Final = 20.0  # seconds


class Note(NamedTuple):
    """An event. The label of a workflow is `sender/kind/number`."""

    kind: str
    label: str
    machine: str
    time: float
    value: Any = None


def labels(notes: list[Note], kind: str) -> set[str]:
    return {note.label for note in notes if note.kind == kind}


def unfinished(notes: list[Note]) -> set[str]:
    return labels(notes, "accepted") - labels(notes, "finished")


def wrong_results(notes: list[Note]) -> Iterator[str]:
    """Describe all work that was lost, repeated or wrong. No task has `acks_late`."""
    for label in sorted(unfinished(notes)):
        yield f"{label} was accepted, but has not finished"
    runs = defaultdict(list)
    tickets = set()
    for note in notes:
        if note.kind == "step":
            runs[note.label, note.value].append(note.machine)
        elif note.kind == "finished" and note.value != PARTS:
            yield f"{note.label} has finished with {note.value}"
        elif note.kind == "intruded":
            yield f"{note.machine} got the lock that {note.label} held"
        elif note.kind == "crashed":
            yield f"{note.label} on {note.machine} raised {note.value}"
        elif note.kind == "ticket":
            if note.value in tickets:
                yield f"the actor issued the ticket {note.value} twice"
            tickets.add(note.value)
    for (label, step), machines in runs.items():
        if len(machines) > 1:
            yield f"the step {step} of {label} ran on {' and on '.join(machines)}"


def longest_gaps(notes: list[Note], machines: Iterable[str], began: float, ended: float) -> dict[tuple[str, str], float]:
    """Return {(machine, service): its most seconds without a success}."""
    successes = defaultdict(list)
    for note in notes:
        if note.kind in ("served", "finished") and began < note.time < ended:
            machine, service = (note.machine, note.label) if note.kind == "served" else note.label.split("/")[:2]
            successes[machine, service].append(note.time)
    return {
        (machine, service): max(later - earlier for earlier, later in pairwise(sorted([began, *successes[machine, service], ended])))
        for machine in machines
        for service in SERVICES
    }

"""The rules of the campaign with a sick host, as functions of the notes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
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
    group: int = 0  # of processes. A worker and its children share one


class Restart(NamedTuple):
    """The end of a worker, from its SIGTERM on."""

    machine: str
    group: int
    began: float
    ended: float
    killed: bool

    def covers(self, note: Note) -> bool:
        return note.group == self.group and note.time > self.began


def labels(notes: list[Note], kind: str) -> set[str]:
    return {note.label for note in notes if note.kind == kind}


def cut_off(notes: list[Note], restarts: Sequence[Restart]) -> set[str]:
    """Return the workflows with a step that had begun when its worker was killed.

    No broker delivers such a task again, because it has no `acks_late`.
    """
    killed = {restart.group for restart in restarts if restart.killed}
    began, returned = (
        {(note.label, note.value) for note in notes if note.kind == kind and note.group in killed} for kind in ("step", "returned")
    )
    return {label for label, _ in began - returned}


def unfinished(notes: list[Note], restarts: Sequence[Restart] = ()) -> set[str]:
    return labels(notes, "accepted") - labels(notes, "finished") - cut_off(notes, restarts)


def may_repeat(notes: list[Note], restarts: Sequence[Restart]) -> set[str]:
    """Return the workflows of which a worker has begun a step after its SIGTERM."""
    return {note.label for note in notes if note.kind == "step" and any(restart.covers(note) for restart in restarts)}


def wrong_results(notes: list[Note], restarts: Sequence[Restart] = ()) -> Iterator[str]:
    """Describe all work that was lost, repeated or wrong. No task has `acks_late`."""
    excused = may_repeat(notes, restarts)
    for label in sorted(unfinished(notes, restarts)):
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
        if len(machines) > 1 and label not in excused:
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

"""Make tests/data/earlier_rules.json: what seeded streams of commands do by the rules for tasks of formats 5 and 6.

    python tools/make_rule_digests.py FILE

Version 0.3.0 wrote the file in the repository. Keep it and the streams as they are: other digests mean that this version would diverge
from older nodes in one cluster, or replay an old log differently. tests/unit/state/test_earlier_rules.py compares them.
"""

from __future__ import annotations

import hashlib
import json
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from typing import Any, TypeVar

import msgpack

from coterie.state.codec import encode
from coterie.state.commands import BeginTerm, Claim, EndProcess, ExpireLeases, RegisterJob
from coterie.state.state import SharedState
from coterie.state.tasks.commands import AdvanceTasks, ChangeTasks, EndAttempt, Enqueue, NoteAttempt, UpgradeTasks, Work

HERE = Path(__file__).resolve().parent.parent / "tests" / "data" / "earlier_rules.json"
SEEDS = range(48)
LARGE = (0, 1)  # the seeds whose results exceed their budget, in format 5 and in format 6
STAGES, COMMANDS = 4, 150  # each stream has a digest after each stage of so many commands
NAMES = ("a", "b", "c")
HOOK = "coterie.on_task_failed:alert"
PLACES = (("n1", "p1"), ("n1", "p2"), ("n2", "p3"), ("client:p4@host", "p4@host"))
ERRORS = ("ValueError: no", "UndecodablePayload: the argument 'to' is no str")
REPORTS = (
    *[("succeeded", "")] * 5,
    *[("raised", "")] * 3,
    *[("raised", "frozen"), ("rejected", ""), ("postponed", ""), ("postponed", "undecodable")],
    *[("stopped", cause) for cause in ("", "unstarted", "expired", "cut_off")],
    *[("hung", cause) for cause in ("", "frozen", "abandoned")],
)
MEBIBYTE = bytes(1 << 20)
T = TypeVar("T")


class Stream:
    """Draws commands for a state, and applies them. Most of them fit the state, and some are stale."""

    def __init__(self, seed: int) -> None:
        self.state = SharedState()
        self.time = 1_800_000_000_000
        self._random = Random(seed).random  # the only method whose numbers no version of Python may change
        self._large = seed in LARGE
        self._upgrade_at = (0, 2, 2, 200)[seed % 4]  # the index of `UpgradeTasks`. 0: the stream stays in format 5
        self._places = PLACES[: self._pick((1, 2, 4))]
        self._names = NAMES[: self._pick((1, 3))]
        self._ids = ["t0"]
        self._attempts = [("t0", 1)]
        self._digest = hashlib.sha256()
        usual = [self._enqueue] * 6 + [self._work] * 4 + [self._advance] * 3 + [self._note] * 3 + [self._end_attempt] * self._pick((2, 8))
        faults = [self._end_process, self._expire_leases] * self._pick((1, 2)) + [self._change] * 2 + [self._job]
        self._kinds: list[Callable[[], Any]] = usual + ([self._end_attempt] * 4 if self._large else faults)

    def digests(self) -> list[str]:
        """Apply the whole stream. Returns a digest of the results, the changes and the state after each stage."""
        found = []
        self._apply(BeginTerm(1))
        for stage in range(STAGES):
            for _ in range(COMMANDS):
                self._apply(self.draw())
            if not self._large or stage == STAGES - 1:
                self._reload()
            found.append(self._digest.hexdigest()[:12])
        return found

    def draw(self) -> Any:
        """Return the next command."""
        self.time += self._pick((0, 1, 20, 300)) if self._chance(0.93) else self._pick((5000, 70_000, 310_000))
        return UpgradeTasks() if self.state.index + 1 == self._upgrade_at else self._pick(self._kinds)()

    def _apply(self, command: Any) -> None:
        state = self.state
        self._digest.update(state.apply(state.index + 1, *encode(command)))
        self._digest.update(repr([float(state.tasks.advance_at), *map(_described, state.changes)]).encode())
        state.changes.clear()

    def _reload(self) -> None:
        """Add a snapshot to the digest, and sometimes continue from it."""
        chunks = list(self.state.snapshot())
        unpacker = msgpack.Unpacker(max_buffer_size=0)
        for chunk in chunks:
            unpacker.feed(chunk)
            for row in unpacker:
                self._digest.update(msgpack.packb(_as_of_format_6(row)))
        if self._chance(0.5):
            self.state = SharedState.restored(chunks)

    def _chance(self, probability: float) -> bool:
        return self._random() < probability

    def _pick(self, values: Sequence[T]) -> T:
        return values[int(self._random() * len(values))]

    def _sometimes(self, *values: T) -> T:
        """Return the first value, and now and then any."""
        return self._pick(values) if self._chance(0.25) else values[0]

    def _attempt(self) -> tuple[str, int]:
        running = sorted((task.id, task.run.token) for task in self.state.tasks.running.values())
        self._attempts += running
        return self._pick(running if running and self._chance(0.9) else self._attempts[-20:])

    # -- commands -----------------------------------------------------------------------------------------------------------------

    def _enqueue(self) -> Enqueue:
        self._ids.append(self._sometimes(f"t{len(self._ids)}", self._pick(self._ids)))
        return Enqueue(
            id=self._ids[-1],
            task=self._pick(self._names),
            arguments=MEBIBYTE if self._large else b"arguments",
            order_key=self._sometimes("", "k", "l"),
            due=self._sometimes(0, self.time + 400),
            time=self.time,
            label=self._sometimes("", "label"),
            headers=self._sometimes(None, None, {"baggage": "b"}, {"tenant": "acme"}),
            priority=self._sometimes(0, 0, 0, -1, 2),
            expires=self._sometimes(0, self.time + 900),
            timeout=self._sometimes(0.0, 0.0, 2.0),
        )

    def _work(self) -> Work:
        node, process = self._pick(self._places)
        name = self._sometimes(self._pick(self._names), HOOK)
        keep = 10**9 if self._large else self._pick((0, 2000, 3_600_000))
        slots = self._sometimes(2, 0, 1, 4, -1)
        options = self._sometimes(0.0, 1.0), self._sometimes(0, 1, 3), self._pick((0, 1, 5)), keep
        older = Work(name, node, process, slots, self._pick((3.0, 10.0)), *options, self.time)
        if self._chance(0.15):  # a worker of 0.2.0
            return older
        return older._replace(
            function=f"app.{name}",
            pool=self._pick(("", "threads")),
            pool_slots=self._pick((1, 3)),
            hooks=self._sometimes((), (HOOK,)),
            overdue=self._sometimes((), ((self._attempt()[0], self.time),)),
            ahead=self._pick((0, 3)),
        )

    def _advance(self) -> AdvanceTasks:
        return AdvanceTasks(self.time if self._chance(0.95) else 0)

    def _note(self) -> NoteAttempt:
        return NoteAttempt(*self._attempt(), self._sometimes("begun", "overdue", "progress"), self.time, 1, 2, "half")

    def _end_attempt(self) -> EndAttempt:
        ending, cause = self._pick((("succeeded", ""), ("rejected", "")) if self._large else REPORTS)
        data = MEBIBYTE if self._large else self._pick((b"", b"data"))
        error = "" if ending == "succeeded" else self._sometimes(*ERRORS)
        return EndAttempt(*self._attempt(), ending, data, error, self._pick((0, self.time + 200)), self.time, cause)

    def _end_process(self) -> EndProcess:
        return EndProcess(*self._pick(self._places), self.time)

    def _expire_leases(self) -> ExpireLeases:
        return ExpireLeases(1, self.state.revision - self._pick((0, 1)), {self._pick(self._places)[0]: self._pick((3.0, 10.0))}, self.time)

    def _change(self) -> ChangeTasks:
        action = self._pick(("cancel", "cancel", "retry", "delete", "hasten", "pause", "resume", "resume"))
        task_id = self._pick(("", self._attempt()[0], self._pick(self._ids[-10:])))
        return ChangeTasks(action, task_id, self._pick(("", *self._names)), self.time, self._sometimes(False, True))

    def _job(self) -> RegisterJob | Claim:
        """Let a job run beside the tasks, which makes a death there no task's own."""
        node, process = self._pick(self._places)
        if self._chance(0.5):
            return RegisterJob("job", node, process, "always", 3.0, True, self.time)
        return Claim("job", self.time, node, process, self.state.index, 3.0, self.time)


def _as_of_format_6(row: list[Any]) -> list[Any]:
    """Return a row of a snapshot without the values that later versions append, and that 0.3.0 ignores."""
    if row[0] == "task_queue":
        return [*row[:6], [worker[:16] for worker in row[6]], *row[7:10]]
    if row[0] == "tasks":
        return [[*task[:13], task[13] and task[13][:17], *task[14:30]] for task in msgpack.unpackb(row[1])]
    return row


def _described(change: Any) -> tuple[Any, ...]:
    """Return what the rest of a node learns from a change, without the names of classes that may move."""
    match type(change).__name__:
        case "TaskAssigned":
            return "assigned", change.node, change.process, change.id
        case "TaskEnded":
            return "ended", change.task.id, change.task.state, change.task.attempt, change.task.error
        case "TaskTrouble":
            return "trouble", change.task.id
        case "Lost":
            return "lost", change.node, *change.owned
    return ("other",)


if __name__ == "__main__":
    lines = ",\n".join(json.dumps(Stream(seed).digests()) for seed in SEEDS)
    Path(sys.argv[1]).write_text(f"[\n{lines}\n]\n")

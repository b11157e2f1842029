"""Compares the inputs of steps with those of earlier attempts. Pure code.

A deploy may change an input, such as a token. So a change passes if the very next replay repeats it. An input that changes again, or
whose value has moved to another step, leaves the path. The verdict waits until the method has asked for all earlier waits, so one replay
confirms the changes of all steps.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec

from coterie.durable.encoding.plain_data import fingerprint_of
from coterie.durable.turns.cursor import Cursor
from coterie.state.durable.journal_values import MAX_CHANGES, InputChanges
from coterie.state.durable.messages import Identity
from coterie.state.tables import pack

DIGEST_BYTES: Final = 8
KEPT_VALUES: Final = 8  # An input keeps the digests of the latest so many values with which its step has begun.
# Unrelated steps often share these values, so they are no sign of a move.
_COMMON: Final = frozenset(map(fingerprint_of, (None, True, False, 0, "", [], {})))
_decode: Final = msgspec.msgpack.Decoder(dict[str, bytes]).decode
_Value = tuple[str, bytes]  # The name of an input, and a digest.


class _Step(NamedTuple):
    id: bytes
    name: str


class InputVerdict(NamedTuple):
    """The inputs so far pass, unless `problem` or `must_replay` is set."""

    changes: InputChanges | None = None  # The journal must store this, if it is set.
    must_replay: bool = False
    problem: str = ""
    steps: tuple[bytes, ...] = ()  # An operator who accepts the problem waives the steps with these ids.


class InputCheck:
    """The inputs of one attempt. Call `judge` once the method owes no wait.

    Attributes:
        is_due: Whether `judge` may have something new to say.
    """

    def __init__(self, key: str, message: Identity, cursor: Cursor) -> None:
        self._cursor = cursor
        # An input may be a secret. With a salt, its digests in two messages don't show that they are equal.
        self._salt = f"{key}\0{message.topic}\0{message.seq}\0{message.time:.3f}\0".encode(errors="replace")
        self._changed: dict[str, dict[_Step, bytes]] = {}  # For each name, the steps whose input has changed, with its new digest.
        self._lost: dict[_Value, list[_Step]] = {}  # The steps that have begun with a value, and now have another one.
        self._kept: set[_Value] = set()  # Some step has begun with each of these values, and still has it.
        self._gained: dict[_Value, _Step] = {}  # The values of changed inputs and of new steps since the latest verdict.
        self._earlier = cursor.path.changes
        self._has_judged = False
        self.is_due = not self._earlier.is_confirmed

    def take(self, wait: bytes, step: str, fingerprints: dict[str, bytes]) -> bytes:
        """Note the inputs of a step, and return what it must store if it runs, or b"".

        The stored form maps each name to the digests of its values, the latest last.
        """
        digests = {name: blake2b(self._salt + each, digest_size=DIGEST_BYTES).digest() for name, each in fingerprints.items()}
        cursor = self._cursor
        if not cursor.knows(wait) and (self._lost or cursor.owes_waits):
            self._gained |= {(name, each): _Step(wait, step) for name, each in digests.items() if fingerprints[name] not in _COMMON}
            self.is_due = True
        if cursor.is_new(wait):  # That includes a waived step, for which an operator has accepted any inputs.
            return pack(digests)
        if (entry := cursor.entries.get(wait)) is None or not entry.digest:  # The steps of earlier versions have no digests.
            return b""
        stored = _decode(entry.digest)
        updated = {
            name: self._compare(_Step(wait, step), name, each, digests[name], fingerprints[name] in _COMMON) if name in digests else each
            for name, each in stored.items()
        }
        return b"" if updated == stored else pack(updated)

    def _compare(self, step: _Step, name: str, stored: bytes, digest: bytes, is_common: bool) -> bytes:
        """Note one input of a step that has begun before, and return its new stored form."""
        # A try that has failed may have had an effect, so its value counts even if a later try has had another one.
        others = [each for at in range(0, len(stored), DIGEST_BYTES) if (each := stored[at : at + DIGEST_BYTES]) != digest]
        for each in others:
            self._lost.setdefault((name, each), []).append(step)
        if stored.endswith(digest):
            self._kept.add((name, digest))
            return stored
        self.is_due = True
        self._changed.setdefault(name, {})[step] = digest
        if not is_common:
            self._gained[name, digest] = step
        return b"".join([*others, digest][-KEPT_VALUES:])

    def judge(self) -> InputVerdict:
        self.is_due = False
        verdict = self._judge_moves()
        if verdict is None and not self._has_judged:
            verdict = self._judge_changes()
        self._has_judged = True
        return verdict or InputVerdict()

    def _judge_moves(self) -> InputVerdict | None:
        moved = [(value, step) for value, step in self._gained.items() if value in self._lost and value not in self._kept]
        self._gained.clear()
        if not moved:
            return None
        value, step = moved[0]
        text = (
            f"the input {value[0]!r} of the step {step.name!r:.200} has the value that the step {self._lost[value][0].name!r:.200} had in "
            "an earlier attempt, so some work would be repeated and some left out. Loop in a fixed order, as with sorted(…), over values "
            "from the message, the state or a step"
        )
        steps = {each.id: None for (name, _), losers in self._lost.items() if name == value[0] for each in losers}
        return InputVerdict(problem=text, steps=tuple(steps))

    def _judge_changes(self) -> InputVerdict | None:
        earlier = self._earlier
        digests = {name: _digest_of(self._changed[name]) for name in sorted(self._changed)[:MAX_CHANGES]}
        names = [name for name, each in digests.items() if earlier.digests.get(name) != each]
        if not names:
            return None if earlier.is_confirmed else InputVerdict(InputChanges(digests, is_confirmed=True))
        changes = InputChanges(digests, is_confirmed=False)
        if earlier.is_confirmed:
            return InputVerdict(changes, must_replay=True)
        text = (
            f"the input {names[0]!r} of the step {next(iter(self._changed[names[0]])).name!r:.200} keeps changing from one attempt to the "
            "next. Take ids from self.node.uuid, the time from self.node.now(), the order of a set from sorted(…), and other changing "
            "values from a step"
        )
        return InputVerdict(changes, problem=text, steps=tuple({step.id: None for name in names for step in self._changed[name]}))


def _digest_of(steps: dict[_Step, bytes]) -> bytes:
    return blake2b(b"".join(sorted(step.id + each for step, each in steps.items())), digest_size=DIGEST_BYTES).digest()

"""Compares the inputs of steps with those of earlier attempts. Pure code.

A deploy may change an input, such as a token. So a change passes if the very next replay repeats it. An input that changes again, or
whose value has moved to another step, leaves the path. The verdict waits until the method has asked for all earlier waits, so one replay
confirms the changes of all steps.
"""

from __future__ import annotations

import re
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
_NUMBERS: Final = re.compile(r"\d+")
_decode: Final = msgspec.msgpack.Decoder(dict[str, bytes]).decode
_Value = tuple[str, bytes]  # The name of an input, and a digest.


class _Step(NamedTuple):
    id: bytes
    name: str


class InputVerdict(NamedTuple):
    """The inputs so far pass, unless `problem` or `must_replay` is set."""

    changes: InputChanges | None = None  # The journal must store this, if it is set.
    must_replay: bool = False
    is_risky: bool = False  # Whether a step without a result would run with a changed input after that replay.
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
        self._kept: list[dict[str, bytes]] = []  # For each step, the digests with which it has begun, and which it still has.
        self._gained: list[tuple[_Value, _Step]] = []  # The values of changed inputs and of new steps since the latest verdict.
        self._earlier = cursor.path.changes
        self._has_judged = False
        self.is_due = not self._earlier.is_confirmed

    def take(self, wait: bytes, name: str, fingerprints: dict[str, bytes]) -> bytes:
        """Note the inputs of a step, and return what it must store if it runs, or b"".

        The stored form maps each name to the digests of its values, the latest last.
        """
        digests = {name: blake2b(self._salt + each, digest_size=DIGEST_BYTES).digest() for name, each in fingerprints.items()}
        cursor = self._cursor
        if not cursor.path.events:  # No earlier attempt has begun a step.
            return pack(digests)
        if not cursor.knows(wait) and (self._lost or cursor.owes_waits):
            self._gain(_Step(wait, name), _rare_values(digests, fingerprints))
        if cursor.is_new(wait):  # That includes a waived step, for which an operator has accepted any inputs.
            return pack(digests)
        if (entry := cursor.entries.get(wait)) is None or not entry.digest:  # The steps of earlier versions have no digests.
            return b""
        stored = _decode(entry.digest)
        if stored == digests:
            self._kept.append(digests)
            return b""
        updated = self._compare(_Step(wait, name), stored, digests, fingerprints)
        return b"" if updated == stored else pack(updated)

    def _compare(
        self, step: _Step, stored: dict[str, bytes], digests: dict[str, bytes], fingerprints: dict[str, bytes]
    ) -> dict[str, bytes]:
        """Note the inputs of a step that has begun before, and return their stored form."""
        # A try that has failed may have had an effect, so its value counts even if a later try has had another one.
        history = {name: [each[at : at + DIGEST_BYTES] for at in range(0, len(each), DIGEST_BYTES)] for name, each in stored.items()}
        values = _values(digests)
        latest = _values({name: each[-1] for name, each in history.items()})
        for value in {(_whole(name), each) for name, earlier in history.items() for each in earlier} - values:
            if value[0] in digests:
                self._lost.setdefault(value, []).append(step)
        self._kept.append({name: each for name, each in digests.items() if (_whole(name), each) in latest})
        self._gain(step, {value for value in _rare_values(digests, fingerprints) - latest if value[0] in stored})
        updated = dict(stored)
        for name, digest in digests.items():
            if name in stored and history[name][-1] != digest:
                updated[name] = b"".join([*(each for each in history[name] if each != digest), digest][-KEPT_VALUES:])
                if name == _whole(name):
                    self._changed.setdefault(name, {})[step] = digest
        return updated

    def _gain(self, step: _Step, values: set[_Value]) -> None:
        self._gained += [(value, step) for value in sorted(values)]
        self.is_due = True

    def judge(self) -> InputVerdict:
        self.is_due = False
        verdict = self._judge_moves()
        if verdict is None and not self._has_judged:
            verdict = self._judge_changes()
        self._has_judged = True
        return verdict or InputVerdict()

    def _judge_moves(self) -> InputVerdict | None:
        gained = [(value, step) for value, step in self._gained if value in self._lost and self._is_rival(step, self._lost[value])]
        self._gained.clear()
        kept = {value for each in self._kept for value in _values(each)} if gained else set()
        moved = [(value, step) for value, step in gained if value not in kept]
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

    def _is_rival(self, step: _Step, losers: list[_Step]) -> bool:
        """Return whether a step may have taken a value from one of these steps.

        A new step of another kind may only share a constant that a deploy has changed in one place.
        """
        return self._cursor.knows(step.id) or any(_NUMBERS.sub("", each.name) == _NUMBERS.sub("", step.name) for each in losers)

    def _judge_changes(self) -> InputVerdict | None:
        earlier = self._earlier
        digests = {name: _digest_of(self._changed[name]) for name in sorted(self._changed)[:MAX_CHANGES]}
        names = [name for name, each in digests.items() if earlier.digests.get(name) != each]
        # A mended key differs from the one with which a try may have paid. So its step runs again only if an operator says so.
        unsafe = [name for name in earlier.erratic if any(map(self._runs_again, self._changed.get(name, ())))]
        if not (names or unsafe):
            return None if earlier.is_confirmed else InputVerdict(InputChanges(digests, is_confirmed=True))
        if earlier.is_confirmed and not unsafe:
            is_risky = any(self._runs_again(step) for name in names for step in self._changed[name])
            return InputVerdict(InputChanges(digests, is_confirmed=False), must_replay=True, is_risky=is_risky)
        names = sorted({*names, *unsafe})[:MAX_CHANGES]
        steps = {step: None for name in names for step in self._changed[name]}
        text = (
            f"the input {names[0]!r} of the step {next(iter(steps)).name!r:.200} keeps changing from one attempt to the next. Take ids "
            "from self.node.uuid, the time from self.node.now(), the order of a set from sorted(…), and other changing values from a "
            "step. Read self.token inside the step's function"
        )
        if any(map(self._runs_again, steps)):
            text += ". An earlier try may have had its effect with another value, so check that, since a deploy alone won't run the step"
        return InputVerdict(InputChanges(digests, is_confirmed=True, erratic=names), problem=text, steps=tuple(step.id for step in steps))

    def _runs_again(self, step: _Step) -> bool:
        return not (self._cursor.entries[step.id].size or self._cursor.has_end(step.id))


def _whole(name: str) -> str:
    """Return the name of the input to which a part such as "people[0]" belongs."""
    return name.partition("[")[0]


def _values(digests: dict[str, bytes]) -> set[_Value]:
    return {(_whole(name), each) for name, each in digests.items()}


def _rare_values(digests: dict[str, bytes], fingerprints: dict[str, bytes]) -> set[_Value]:
    return _values({name: each for name, each in digests.items() if fingerprints[name] not in _COMMON})


def _digest_of(steps: dict[_Step, bytes]) -> bytes:
    return blake2b(b"".join(sorted(step.id + each for step, each in steps.items())), digest_size=DIGEST_BYTES).digest()

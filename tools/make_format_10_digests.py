"""Make tests/data/format_10_rules.json: what seeded streams of commands do by the rules for actors of format 10.

    python -m tools.make_format_10_digests FILE

Version 0.7.0 wrote the file in the repository. Keep it and the streams as they are, for the reasons in `make_rule_digests`.
"""

from __future__ import annotations

import hashlib
import json
import random
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypeVar

from coterie.actors.buffer.storage import MemoryStorage
from coterie.proto.record_batch import CLASS_HEADER, KEY_HEADER
from coterie.state.commands import Acquire, BreakLock, Command
from coterie.state.durable import commands as actors
from coterie.state.durable import messages
from coterie.state.durable.messages import Ask, Mail, Message, Output, TimerChange
from coterie.state.limits import SetLimits
from coterie.state.positions import PREFIX
from coterie.state.state import SharedState
from coterie.state.tables import END, pack, text_key
from tools.earlier_formats import encode_in_earliest_format, granted_keys_as_then, mail_as_then

HERE = Path(__file__).resolve().parent.parent / "tests" / "data" / "format_10_rules.json"
SEEDS = range(12)
KEYS = (*"abcdefghijk", "ü" * 300)
ENDINGS: tuple[actors.Ending, ...] = ("", "", "done", "done", "done", "delete", "retry", "decline", "decline", "park")

T = TypeVar("T")


def _renamed(owner: object, name: str, in_0_7: str) -> Any:
    return getattr(owner, name if hasattr(owner, name) else in_0_7)


KeyCommit = _renamed(actors, "KeyCommit", "KeyStep")
KeyCommits = _renamed(actors, "KeyCommits", "KeySteps")


class ActorStream:
    """Drives the class "cart" and the named actor "bank"."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self._locks = [f"{messages.KEYS}{number}" for number in range(1 + seed % 3)]
        self._state = SharedState()
        self._storage = MemoryStorage()
        self._time = 1_700_000_000.0
        self._digest = hashlib.sha256()

    def run(self) -> str:
        """Return a digest of the commands, results, deliveries, snapshots and stored rows."""
        for command in (SetLimits(), actors.RegisterActor("bank"), actors.RegisterActor("cart", keyed=True)):
            self._apply(command)
        for _ in range(25):
            for _ in range(30):
                self._apply(self._pick((self._send, self._steps, self._steps, self._steps, self._checkpoint, self._other))())
            self._commit()
        return self._digest.hexdigest()

    def _pick(self, choices: Sequence[T]) -> T:
        return choices[int(self._rng.random() * len(choices))]  # only `random` is the same in all versions of Python

    def _few(self) -> range:
        return range(self._pick((0, 0, 0, 0, 1, 2)))

    def _apply(self, command: Command) -> None:
        state = self._state
        self._time += self._pick((0.0, 0.01, 0.3, 3.0, -2.0))
        state.actors.clock.entry = state.index + 1
        state.actors.clock.time = self._time
        op, data = encode_in_earliest_format(command)
        self._digest.update(data + state.apply(state.index + 1, op, data))
        state.changes.clear()

    def _commit(self) -> None:
        state = self._state
        chunks, changes = state.begin_commit()
        self._storage.change(changes)
        state.end_commit(self._storage)
        self._digest.update(pack((state.digest(), self._storage.range(b"", END, 1 << 20))))
        if self._pick((False, True)):
            self._state = SharedState.restored(chunks, self._storage)

    def _mail(self, actor: str) -> Mail:
        headers = {KEY_HEADER: self._pick(KEYS)} if actor == "cart" else {}
        ticket = self._pick((b"", text_key(actor, *headers.values(), self._pick("123"))))
        if label := self._pick(("", "buy()", "Sold")):
            headers[CLASS_HEADER] = label
        return Mail(b"m", headers or None, ticket, self._pick((1, 30)), self._pick((False, True)))

    def _send(self) -> Command:
        actor = self._pick(("cart", "cart", "bank"))
        return actors.SendMail(actor, [self._mail(actor) for _ in range(self._pick((1, 3)))], most=3)

    def _output(self) -> Output:
        actor = self._pick(("cart", "bank", "nobody"))
        mail = self._mail(actor)
        tell = Output("tell", actor, b"t", mail.headers, None, mail.ticket, mail.keep)
        return self._pick((*[tell] * 12, *[Output("publish", "sold", b"p")] * 3, Output("reply", "", b"invalid")))

    def _timer(self) -> TimerChange:
        timer = TimerChange(self._pick("xy"), b"ring", digest=self._pick("ab"))
        return self._pick((timer._replace(data=None), timer._replace(after=500), timer._replace(every=2000)))

    def _ask(self, key: str, seq: int) -> Ask:
        actor = self._pick(("cart", "cart", "bank"))
        return Ask(text_key(key, self._pick("12")), "", self._pick((seq, seq, 0)), b"", actor, self._mail(actor))

    def _step(self, key: str, grant: int, number: int, messages: list[Message]) -> KeyCommit:
        self._digest.update(pack(messages))
        ending = self._pick(ENDINGS)
        handled = messages[: self._pick((1, 9) if ending in ("done", "delete") else (0, 0, 1))]
        return KeyCommit(
            key=key,
            grant=grant,
            number=number,
            handled=len(handled),
            state=self._pick((None, b"", b"1", b"22")),
            replies={message.seq: Output("reply", "", b"r") for message in handled if message.asks},
            outputs=[self._output() for _ in self._few()],
            timers=tuple(self._timer() for _ in self._few()),
            ending=ending,
            pause=400,
            withdrawn=tuple(text_key(key, "1") for _ in self._few()),
            asks=tuple(self._ask(key, message.seq) for message in messages[len(handled) :][:1] if not ending),
        )

    def _steps(self) -> Command:
        lock = self._pick(self._locks)
        if (holder := self._state.locks.holder(lock)) is None:
            return Acquire(lock, "n1", lock[-1], 1, 10.0)
        keys = self._state.actors.keyed["cart"]
        steps = [
            self._step(each.key, each.grant, _renamed(keys.grants[each.key], "commit", "step") + 1, each.messages)
            for each in granted_keys_as_then(keys, lock)
        ]
        slots = self._pick((0, 1, 2, 4, 16))
        return KeyCommits("cart", lock, holder.token, slots, steps, "letters", 1000, only_awaited=bool(self._few()))

    def _checkpoint(self) -> Command:
        table = self._state.actors
        if (holder := table.holder("bank")) is None:
            return Acquire(PREFIX + "bank", "n1", "p", 1, 10.0)
        step = self._step("", 0, 0, mail_as_then(table, "bank"))
        handled = table["bank"].handled + step.handled
        command = actors.Checkpoint("bank", holder.token, table["bank"].revision, step.state, handled, {}, step.replies, [], "letters")
        return command._replace(outputs=step.outputs, timers=step.timers, withdrawn=step.withdrawn, asks=step.asks)

    def _other(self) -> Command:
        usual: list[Command] = [actors.FireTimers(4), actors.SentOutbox(self._state.actors.sent + 100, 1, 1)]
        rare: list[Command] = [
            BreakLock(self._pick((*self._locks, PREFIX + "bank"))),
            actors.RecallKeys("cart", self._pick(self._locks), 0),
            actors.ChangeKey("cart", self._pick(KEYS), self._pick((None, b"3"))),
        ]
        return self._pick(3 * usual + rare)


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(json.dumps([ActorStream(seed).run() for seed in SEEDS], indent=1) + "\n")

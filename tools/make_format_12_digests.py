"""Make tests/data/format_12_rules.json: what seeded streams of commands do by the rules for actors of formats 11 and 12.

    python -m tools.make_format_12_digests FILE

Version 0.9.0 wrote the file in the repository. Keep it and the streams as they are, for the reasons in `make_rule_digests`.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import msgspec

from coterie.actors.handler_messages import FOR_HANDLER
from coterie.proto.dead_letter import letter_headers
from coterie.proto.formats import FORMAT_11, FORMAT_12
from coterie.proto.record_batch import KEY_HEADER
from coterie.state.commands import Command
from coterie.state.durable import commands as actors
from coterie.state.durable import repairs
from coterie.state.durable.asks import Party
from coterie.state.durable.journal_values import Got, Notes, Step
from coterie.state.durable.messages import MAILBOX, Identity, Message, Output, StoredRetry
from coterie.state.tables import text_key
from tools import make_format_10_digests as format_10

HERE = format_10.HERE.with_name("format_12_rules.json")
SEEDS = range(8)
FIELDS_OF_NOTES = 11  # in the logs of 0.9.0, which ignores further ones
# {number of commands so far: the format that then begins}
UPGRADES = ({30: FORMAT_11}, {0: FORMAT_12}, {90: FORMAT_12}, {0: FORMAT_11, 300: FORMAT_12})


class NotesOf09(tuple[object, ...]):
    """The fields of `Notes` that 0.9.0 has written. They have no paths and no waits."""

    __slots__ = ()
    paths = waits = waiting = ()


class JournalStream(format_10.ActorStream):
    """Adds steps, errors, letters and operators' commands, and begins the formats amid that work."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self._upgrades = UPGRADES[seed % len(UPGRADES)]
        self._commands = 0
        self._notes: Any = None  # of the latest `_step`

    def _apply(self, command: Command) -> None:
        super()._apply(command)
        if "cart" in self._state.actors:
            if form := self._upgrades.get(self._commands):
                super()._apply(actors.BEGIN_FORMAT[form]())
            self._commands += 1

    def _send(self) -> Command:
        command = super()._send()
        if isinstance(command, actors.SendMail) and self._state.format >= FORMAT_12 and self._few():
            return command._replace(ask_limits={0: actors.AskLimit(1, 2)}, timed_out=1)
        return command

    def _outcome(self) -> Output:
        return self._pick((Output("reply", "", b"r"), Output("error", "ValueError", b"e")))

    def _letter(self, key: str, message: Message) -> Output:
        actor = "cart" if key else "bank"
        failure = letter_headers(MAILBOX + actor, message.seq, message.entry, message.time, "n1", 1, "failed")
        headers = (message.headers or {}) | failure | {FOR_HANDLER: actor} | ({KEY_HEADER: key} if key else {})
        return Output("publish", "letters", message.data or b"", headers)

    def _journal(self, key: str, topic: str, seq: int) -> Notes:
        steps = [Step(text_key(key, name), topic, seq, name) for name in ("charge", "ship")]
        ids = [text_key(key, name) for name in ("1", "2", "charge", "ship")]
        return Notes(
            results=[(self._pick(steps), self._outcome()) for _ in range(self._pick((0, 1, 2)))],
            got=[Got(topic, seq, [self._pick(ids), self._pick(ids)], self._pick((False, True))) for _ in self._few()],
            unused=self._pick(("", "", "", "buy() has ended without the outcome of the step 'ship'")),
            steps=steps[: self._pick((0, 1, 2))],
            meanings={ids[0]: b"meaning"},
            retried=[(topic, seq) for _ in self._few()],
            given_up=[Got(topic, seq, [self._pick(ids)], False) for _ in self._few()],
            started=[self._pick(steps) for _ in self._few()],
        )

    def _step(self, key: str, grant: int, number: int, messages: list[Message]) -> actors.KeyCommit:
        commit: actors.KeyCommit = super()._step(key, grant, number, messages)
        self._notes = None
        if self._state.format < FORMAT_11 or not messages:
            return commit
        if self._pick((False, True)):  # so that more calls stay half done
            commit = commit._replace(handled=0, replies={}, ending="")
        topic, seq = Identity.of(messages[min(commit.handled, len(messages) - 1)])[:2]
        self._notes = NotesOf09(msgspec.structs.astuple(self._journal(key, topic, seq))[:FIELDS_OF_NOTES])
        letters = [self._letter(key, message) for message in messages[: commit.handled] if self._few()]
        return commit._replace(
            replies={asked: self._outcome() for asked in commit.replies},
            outputs=commit.outputs + letters,
            asks=tuple(ask._replace(topic=topic, seq=seq) for ask in commit.asks),
            failures=int(commit.ending == "retry"),
            notes=self._notes,
        )

    def _steps(self) -> Command:
        command = super()._steps()
        if isinstance(command, actors.KeyCommits) and self._state.format >= FORMAT_11:
            methods = self._pick(((), ("buy()",))) if command.only_awaited else ()
            return command._replace(waiting_methods=methods, keeps_outcomes=not command.lock.endswith("2"), timeout=60.0)
        return command

    def _checkpoint(self) -> Command:
        command = super()._checkpoint()
        if isinstance(command, actors.Checkpoint) and self._state.format >= FORMAT_11:
            retry = StoredRetry("", command.handled + 1, 1, 400) if self._few() else None
            return command._replace(retry=retry, keeps_outcomes=True, notes=self._notes)
        return command

    def _other(self) -> Command:
        if self._state.format < FORMAT_11 or self._pick((False, True)):
            return super()._other()
        key = self._pick(format_10.KEYS)
        party = self._pick((Party("cart", key), Party("cart", key), Party("bank", "")))
        commands: list[Command] = [
            actors.ReviewActors(4),
            actors.ChangeKey("cart", key),
            repairs.ChangeLetters(party.actor, self._pick(("requeue", "requeue", "afresh", "dismiss", "erase")), 1000, most=4),
            repairs.RetryActor(party.actor),
            repairs.SkipMessage(*party),
            repairs.PauseActor(party.actor, self._pick((True, False, False, False))),
            repairs.CorrectState(*party, b"4", repairs.revision_of_state(b"1")),
            repairs.ImportKeys("cart", [repairs.ImportedKey(key, b"5", (self._timer(),))], self._pick((False, True))),
            repairs.EraseTraces("cart", key),
            repairs.RingTimers(party.actor, [(party.key, "x")]),
        ]
        if self._state.format >= FORMAT_12:
            first = self._state.actors.first_mail(party)
            commands += [actors.ExpireRows(4), repairs.SkipMessage(*party, repairs.id_of_message(first) if first else "1-1")]
        return self._pick(commands)


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(json.dumps([JournalStream(seed).run() for seed in SEEDS], indent=1) + "\n")

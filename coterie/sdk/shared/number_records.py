"""Compares the numbers of some code with their record, and adds new names.

The record is a key of an ordinary map, so backups, the archive and salvage keep it. It changes only by compare-and-set.
The node's own copy usually has all names already. The check then needs no quorum, and writes nothing.
"""

from __future__ import annotations

import enum
import json
import shlex
from collections.abc import Callable
from typing import Any, Final, TypeVar

import msgpack
import msgspec

from coterie.actors.errors import AccessDenied, CoterieError, InvalidRequest, VersionMismatch
from coterie.actors.messages import Status
from coterie.actors.quorum.topology import LIVE, is_foreign
from coterie.proto.formats import FORMAT_15
from coterie.proto.number_keys import MAP, acceptance_key, record_key
from coterie.proto.packing import pack
from coterie.sdk.link import Link
from coterie.sdk.payloads.numbering import Change, Places, merged
from coterie.state import codec
from coterie.state.commands import Conflict, PutKey, Refused
from coterie.state.durable.commands import BEGIN_FORMAT
from coterie.state.messages import StateRead, outcomes_of, request_encoded
from coterie.transport.limits import FAILURES_EVERY, Repeats
from coterie.transport.logs import Log

T = TypeVar("T")

# Before format 15, a server that is away holds a write back, although other work continues. So a write gets only this many seconds.
WRITE_PATIENCE: Final = 0.75
# An application may have a topic for each customer, and their records must not fill the space of all maps.
MAX_KEYS: Final = 10_000
MAX_BYTES: Final = 8 * 2**20

_log: Final = Log("coterie.payloads")
_repeats: Final = Repeats(FAILURES_EVERY)


class Renumbered(InvalidRequest):
    """The code gives a recorded name another number."""


Renumbered.__name__ = "InvalidRequest"  # Logs should show the name that the manual documents.


class Outcome(enum.Enum):
    """How a check has ended that has found no other number."""

    DONE = enum.auto()  # The cluster has all names, or will never take them from this process.
    TOO_EARLY = enum.auto()  # A member runs 0.11.0 or go-cluster, so the cluster takes no records yet.
    POSTPONED = enum.auto()  # The cluster has not taken the new names now.


class NumberRecord:
    """The record of one owner, and the numbers that some code has for it."""

    def __init__(self, link: Link, kind: str, name: str, numbering: str, timeout: float | None) -> None:
        self._link = link
        self._kind = kind
        self._name = name
        self._own: Places = json.loads(numbering)
        self._timeout = timeout
        self._patience = WRITE_PATIENCE if timeout is None else min(WRITE_PATIENCE, timeout / 4)

    def keep(self, on_doubt: Callable[[Renumbered | None], object], may_write: bool = True) -> Outcome:
        """Check and record the numbers. Raises Renumbered, and the errors of a read.

        Args:
            on_doubt: Gets the verdict of the node's own copy, which may be stale.
            may_write: False only compares.
        """
        outcome = None
        try:
            put = self._compare("local")
        except Renumbered as error:
            on_doubt(error)
        else:
            on_doubt(None)
            if put is None:
                return Outcome.DONE
            if self._is_too_early(put, may_write):
                return Outcome.TOO_EARLY
        while outcome is None:
            if (put := self._compare("linearizable")) is None:
                return Outcome.DONE
            outcome = self._write(put, self._timeout if self._has_format() else self._patience) if may_write else Outcome.POSTPONED
        return outcome

    def _is_too_early(self, put: PutKey, may_write: bool) -> bool:
        """Try the write, and return whether the check must end without a current read.

        A leader in Go answers no such read, although a publish would succeed.
        """
        if not self._has_format() and self._has_go_member():
            return True
        outcome = self._write(put, self._patience) if may_write else Outcome.POSTPONED
        return outcome is Outcome.TOO_EARLY or (outcome is Outcome.POSTPONED and self._has_go_member())

    def _has_format(self) -> bool:
        return bool(self._read("format", (), "local") >= FORMAT_15)

    def _has_go_member(self) -> bool:
        members = self._link.ask(Status(local=True, timeout=self._timeout)).members
        return any(member.state in LIVE and is_foreign(member.meta) for member in members)

    def _read(self, op: str, arguments: tuple[object, ...], consistency: Any) -> Any:
        return msgpack.unpackb(self._link.ask(StateRead(op, pack(arguments), self._timeout, consistency)))

    def _value(self, key: str, kind: type[T], consistency: str) -> tuple[T | None, int]:
        """Return the value of a key with its revision."""
        entry = self._read("get", (MAP, key), consistency)
        try:
            return (None, 0) if entry is None else (msgspec.json.decode(entry[0], type=kind), entry[1])
        except msgspec.DecodeError as error:
            remedy = f"coterie map delete {MAP} {shlex.quote(key)}"
            raise Renumbered(f"the numbers of the {self._kind} {self._name!r} can't be read: {error}; run `{remedy}`") from None

    def _compare(self, consistency: str) -> PutKey | None:
        """Return the command that records the new names, if there are any."""

        def may_change(changes: list[Change]) -> None:
            accepted, _ = self._value(acceptance_key(self._kind, self._name), list[str], consistency)
            if refused := [each for each in changes if each.code not in (accepted or ())]:
                raise self._refusal(refused[0], sorted({each.code for each in changes}))

        key = record_key(self._kind, self._name)
        recorded, revision = self._value(key, Places, consistency)
        both = merged(recorded or {}, self._own, may_change)
        return None if both == recorded else PutKey(MAP, key, msgspec.json.encode(both), revision)

    def _refusal(self, change: Change, codes: list[str]) -> Renumbered:
        end_of_flags = ["--"] if self._name.startswith("-") else []
        command = shlex.join(["coterie", "numbers", "accept", *end_of_flags, self._kind, self._name, *codes])
        return Renumbered(
            f"the {self._kind} {self._name!r} has recorded {change.place}.{change.name} as {change.recorded}, but this code has it as "
            f"{change.own}, so stored values would change their meaning; keep the earlier numbers, and add members and fields at the end. "
            f"If no value with the earlier numbers is left, run `{command}`"
        )

    def _write(self, put: PutKey, timeout: float | None) -> Outcome | None:
        """Store the record. Returns None if another process has changed it meanwhile."""
        if not put.if_revision and self._kind not in ("actor", "task"):
            limit = min(MAX_KEYS, MAX_BYTES // len(put.value))  # The estimate is that the other records are as large as this one.
            if self._read("maps", (), "local").get(MAP, 0) >= limit:
                return self._give_up(f"the map {MAP} has reached its limit of {limit:,} such keys; delete those that you no longer need")
        try:
            # With the first command, the node refuses the whole request until all members read format 15.
            both = request_encoded([codec.encode(BEGIN_FORMAT[FORMAT_15]()), codec.encode(put)], timeout)
        except InvalidRequest as error:
            return self._give_up(str(error))
        answer = self._link.ask(both, block=False)
        try:
            answer.get()
        except VersionMismatch:
            return Outcome.TOO_EARLY
        except AccessDenied:  # A client with the role `read` only compares.
            return Outcome.DONE
        except CoterieError:
            return Outcome.POSTPONED
        outcome = outcomes_of(answer, 2)[-1]
        if not isinstance(outcome, bytes):
            return Outcome.POSTPONED
        result = codec.decode_result(outcome)
        if isinstance(result, Refused):
            return self._give_up(result.text)
        return None if isinstance(result, Conflict) else Outcome.DONE

    def _give_up(self, why: str) -> Outcome:
        if _repeats.held_back(self._kind) is not None:
            _log.warning("the %s %r can't record its numbers, so a renumbering would go unnoticed: %s", self._kind, self._name, why)
        return Outcome.DONE

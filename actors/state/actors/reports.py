"""Reports the status of each actor, and the warnings. Pure code."""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import attrs

from coterie.actors.buffer.patterns import PatternIndex
from coterie.actors.messages import ActorStatus
from coterie.actors.messages.status import ACTOR_ERROR
from coterie.actors.state.actors.commands import ActorRecord, SendMail, lost_to_damage
from coterie.actors.state.actors.table import DELETED
from coterie.actors.state.locks import LockRequest
from coterie.actors.state.maps import StoredValue
from coterie.actors.state.positions import BEGUN, NEXT, PREFIX, TOKEN, number
from coterie.actors.state.state import SharedState
from coterie.proto.command import CHANNELS
from coterie.transport.escaping import as_argument

PATIENCE: Final = 30.0  # seconds for which messages may wait without progress. A deploy or a takeover takes less
GAVE_UP_FOR: Final = 60.0  # seconds of the warning, since the next instance may start at once
REFUSED_FOR: Final = 10.0  # seconds. A refused function tries again several times a second
GAP_FOR: Final = 900.0  # seconds of the warning
MOST_WARNINGS: Final = 20
MAX_ERROR: Final = 500  # characters, so that the status of many actors stays small
_LIMITS: Final = SendMail("", [])


class ActorFacts(NamedTuple):
    """A copy of what the shared state knows about a name. Any thread may read it."""

    name: str
    record: ActorRecord | None  # None: a function or a running instance
    holder: LockRequest | None
    processes: int
    positions: Mapping[str, StoredValue]
    key_mail: int | None = None  # the messages that wait for its keys. None: it has no keys

    def stored(self, key: str) -> int:
        return number(self.positions[key].value) if key in self.positions else 0

    @property
    def is_function(self) -> bool:
        """Whether a function or a running instance has the turn, as after a rollback."""
        if (record := self.record) is None:
            return True
        return record.state_bytes is None and self.holder is not None and record.token != self.holder.token == self.stored(TOKEN)

    @property
    def topics(self) -> str:
        """The pattern of the records that can wait for the class, or ""."""
        return self.record.topics if self.record is not None and BEGUN in self.positions and not self.is_function else ""


class Backlog(NamedTuple):
    """For each actor: the records beyond its positions, and the sum of those."""

    waiting: Counter[str]
    passed: Counter[str]


class Hosts(NamedTuple):
    """The faults of hosts that can hold up an actor.

    Attributes:
        unfit: The nodes that can't serve. Their processes can't ask for a turn.
        short_of_room: Whether the disks are below their reserve.
        outdated: The nodes that keep format 10 from beginning.
    """

    unfit: frozenset[str] = frozenset()
    short_of_room: bool = False
    outdated: frozenset[str] = frozenset()


HEALTHY: Final = Hosts()


class ActorReport(NamedTuple):
    actors: tuple[ActorStatus, ...] | None = None
    warnings: tuple[str, ...] = ()


def facts_of(state: SharedState) -> list[ActorFacts]:
    names = {*state.actors, *(lock.removeprefix(PREFIX) for lock in state.locks if lock.startswith(PREFIX))}
    keyed = state.actors.keyed
    return [
        ActorFacts(
            name,
            copy.copy(state.actors.get(name)),
            state.actors.holder(name),
            len(
                {
                    (each.node, each.process)
                    for each in (keyed[name].grants.workers if name in keyed else state.locks.get(PREFIX + name, {})).values()
                }
            ),
            dict(state.maps.get(PREFIX + name, {})) if name in state.actors else {},
            len(keyed[name].rows.mail) if name in keyed else None,
        )
        for name in sorted(names)
    ]


def belongs_to_class(state: SharedState, name: str) -> bool:
    """Return whether a lock or a map is that of a registered or deleted class."""
    if not name.startswith(PREFIX):
        return False
    return name.removeprefix(PREFIX) in state.actors or (name not in state.locks and DELETED in state.maps.get(name, ()))


def backlog_of(actors: Sequence[ActorFacts], ends: Mapping[str, int]) -> Backlog:
    """Count the records that wait, given {topic: its next sequence number}."""
    index: PatternIndex[int] = PatternIndex()
    for place, actor in enumerate(actors):
        if actor.topics:
            index.set(place, actor.topics)
    backlog = Backlog(Counter(), Counter())
    for topic, end in ends.items():
        for place in index.matching(topic) if topic not in CHANNELS else ():
            actor = actors[place]
            position = actor.stored(NEXT + topic)
            backlog.waiting[actor.name] += max(0, end - (position or 1))
            backlog.passed[actor.name] += position
    return backlog


class ActorMonitor:
    """Compares successive facts, because a frozen process can't report itself."""

    def __init__(self) -> None:
        self._since: dict[tuple[str, int, int], float] = {}  # {(name, token, progress): since when messages have waited so}

    def forget(self) -> None:
        """Don't count the time so far against any actor."""
        self._since = {}

    def report(self, actors: Sequence[ActorFacts], backlog: Backlog, now: float, wall: float, hosts: Hosts = HEALTHY) -> ActorReport:
        """Return the report. `now` is monotonic, and `wall` is in Unix seconds."""
        before = self._since
        self._since = {}
        rows = []
        warnings: list[str] = []
        for facts in actors:
            host = facts.holder.node if facts.holder is not None else ""
            if (record := facts.record) is None:
                rows.append(ActorStatus(facts.name, "function", host, "running", facts.processes))
                continue
            if facts.key_mail is not None:
                condition = "running" if facts.processes else "absent"
                rows.append(
                    ActorStatus(facts.name, "keys", "", condition, facts.processes, waiting=facts.key_mail, last_error=_short(record.error))
                )
                continue
            waiting = record.received - record.handled + backlog.waiting[facts.name]
            key = facts.name, facts.holder.token if facts.holder is not None else 0, record.handled + backlog.passed[facts.name]
            if waiting:
                self._since[key] = before.get(key, now)
            stalled = now - self._since.get(key, now) >= PATIENCE
            row = ActorStatus(
                name=facts.name,
                kind="function" if facts.is_function else "class",
                host=host,
                condition=_condition(facts, record, stalled, wall),
                processes=facts.processes,
                topics=record.topics,
                waiting=waiting,
                state_bytes=record.state_bytes,
                last_error=_short(record.error),
                last_error_at=record.error_at or None,
                missed=record.missed,
                gap=record.gap,
            )
            problems = dict(_problems(row, record, stalled, wall, hosts))
            rows.append(attrs.evolve(row, problems=tuple(problems)))
            warnings += (f"the actor {facts.name!r} {text}" for text in problems.values())
        if len(warnings) > MOST_WARNINGS:
            warnings[MOST_WARNINGS:] = [f"actors: {len(warnings) - MOST_WARNINGS:,} more warnings; see `coterie actors`"]
        return ActorReport(tuple(rows), tuple(warnings))


def _condition(facts: ActorFacts, record: ActorRecord, stalled: bool, wall: float) -> str:
    if record.lost:
        return "stopped"
    if record.refused_on and wall < record.refused_at + REFUSED_FOR:
        return "blocked"
    if facts.holder is None:
        return "absent"
    if facts.is_function:
        return "running"
    began = facts.holder.token == record.token
    if stalled and not (began and record.condition == "retrying"):  # the pause between attempts may be long
        return "hung"
    return record.condition if began or record.condition in ("failed", "stopped") else "starting"


def _problems(actor: ActorStatus, record: ActorRecord, stalled: bool, wall: float, hosts: Hosts) -> Iterator[tuple[str, str]]:
    """Yield the kind and the text of each warning. Errors follow `ACTOR_ERROR`."""
    if record.lost:
        yield "stopped", lost_to_damage(record)
        return
    name = as_argument(actor.name)
    ended = record.gave_up
    if ended is not None and (actor.condition == ended.condition or wall < ended.time + GAVE_UP_FOR):
        if ended.condition == "failed":
            text = f"can't start on {ended.node}; correct its code, or its state with `coterie actors replace {name} FILE`"
        else:
            text = (
                f"has stopped itself on {ended.node}, and the next instance takes over; see the log of that process, and correct its code"
            )
        yield ended.condition, text + ACTOR_ERROR + _short(ended.error)
    if actor.condition == "retrying":
        text = f"keeps failing on a message on {actor.host}, and later ones wait; correct the cause, or raise RejectRecord to skip it"
        yield "retrying", text + ACTOR_ERROR + actor.last_error
    elif actor.condition == "hung":
        yield "hung", _why_hung(actor, record, hosts)
    elif actor.condition == "blocked":
        remedy = f"register its class, or stop that process and run `coterie actors delete {name}`"
        yield "blocked", f"has a state, so the running instance or function with its name on {record.refused_on} gets no records; {remedy}"
    elif stalled:
        yield "absent", f"has waiting messages ({actor.waiting:,}), but {_why_absent(name, hosts)}"
    if (count := record.received - record.handled) >= _LIMITS.most or record.mail_bytes >= _LIMITS.most_bytes:
        size = f"{count:,} messages, {record.mail_bytes:,} bytes"
        yield "full", f"has a full mailbox ({size}), which refuses senders; check that it runs, make it faster, or send less"
    if record.gap and wall < record.gap_at + GAP_FOR:
        yield "gap", f"has missed {record.gap}, which retention had removed; check its state, and keep more with `coterie topics retain`"


def _why_hung(actor: ActorStatus, record: ActorRecord, hosts: Hosts) -> str:
    remedy = f"end that process, or run `coterie locks break {as_argument(PREFIX + actor.name)}`"
    if record.condition == "hung":
        return f"hangs on {actor.host}: a call does not return; {remedy}"
    if actor.host in hosts.unfit:
        return f"makes no progress, because its host {actor.host} can't serve; mend that host, or register the class on another one"
    if hosts.short_of_room:
        return f"makes no progress on {actor.host}: the disks are nearly full, so only work that frees space is stored; free space on them"
    if hosts.outdated:
        remedy = (
            f"if the log of its process says that it waits for an upgrade, upgrade {', '.join(sorted(hosts.outdated))}; otherwise {remedy}"
        )
    return f"hangs on {actor.host}: it has handled no waiting message for {PATIENCE:g} s, so its process may be frozen; {remedy}"


def _why_absent(name: str, hosts: Hosts) -> str:
    if hosts.unfit:
        unfit = ", ".join(sorted(hosts.unfit))
        return f"{unfit} can't serve, and no process on another host has its class; mend that, or start a process that registers it"
    if hosts.short_of_room:
        return "no process has asked for its turn; start one of version 0.7.0 or later that registers it, or free space on the disks"
    return f"no process has its class; start one that registers it, or run `coterie actors delete {name}`"


def _short(error: str) -> str:
    return error if len(error) <= MAX_ERROR else error[: MAX_ERROR - 1] + "…"

"""Reports the status of each actor, and the warnings. Pure code.

A class with keys has one row. It names no key, and its cost doesn't grow with their number.
"""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from itertools import filterfalse, islice
from typing import Final, NamedTuple

import attrs

from coterie.actors.buffer.patterns import PatternIndex
from coterie.actors.messages import ActorStatus
from coterie.actors.runtime.durations import brief_duration
from coterie.proto import warning_kinds
from coterie.proto.command import CHANNELS
from coterie.proto.status_warnings import StatusWarning
from coterie.state.durable.ask_rates import INTERVAL, AskRates, Sample, why_overloaded
from coterie.state.durable.asks import Party, Waiters
from coterie.state.durable.calls import FAILED, FAILED_AGAIN, Tally
from coterie.state.durable.commands import SendMail
from coterie.state.durable.error_queries import cause_of
from coterie.state.durable.findings import explain, where_to_look
from coterie.state.durable.key_queries import HUNG, MAX_CALLEES, needs_retry, patience_for
from coterie.state.durable.keys import Keys
from coterie.state.durable.messages import KEYS, LARGE_STATE, MAX_DATA, UNTIL_RETRY
from coterie.state.durable.replies import ActorRecord, lost_to_damage
from coterie.state.durable.row_budget import budget_warnings
from coterie.state.durable.table import DELETED
from coterie.state.durable.timers import NEVER
from coterie.state.durable.waiting_calls import STILL_WAITS, WaitingCalls
from coterie.state.locks import LockRequest
from coterie.state.maps import StoredValue
from coterie.state.positions import BEGUN, NEXT, PREFIX, TOKEN, number
from coterie.state.state import SharedState
from coterie.transport.escaping import as_argument

STALLED_AFTER: Final = 30.0  # Messages may wait this many seconds without progress before a warning. A deploy or a takeover takes less.
# The warning about a failed or stopped instance lasts this many seconds, since the next instance may start at once.
GAVE_UP_FOR: Final = 60.0
# An actor counts as blocked for this many seconds after a function of its name was refused. Such a function tries again several times a
# second.
REFUSED_FOR: Final = 10.0
GAP_FOR: Final = 900.0  # The warning about missed records lasts this many seconds.
DROPPED_FOR: Final = 900.0  # The warning about a dropped tell lasts this many seconds.
UNUSED_FOR: Final = 900.0  # The warning about unused outcomes lasts this many seconds.
LONG_WAIT: Final = 300.0  # A message may wait this many seconds for a working actor before a warning. Tasks have the same limit.
ON_TIME: Final = 1.0  # Timers count as on time if they are at most this many seconds late, as on a busy cluster.
ERROR_SAMPLE: Final = 64  # A warning quotes an error of the most frequent class among this many stuck keys.
SAMPLE: Final = 8  # To find the oldest message, we sample this many keys from each line, from each worker, and from the stuck keys.
MOST_HUNG: Final = 16  # At most this many keys of each worker can count as hung.
SEARCHED: Final = 32  # To find one that doesn't only wait, we look at this many grants of each worker, and asks to each callee.
MOST_WARNINGS: Final = 20
MAX_ERROR: Final = 500  # An error is cut to this many characters, so that the status of many actors stays small.
ACTOR_ERROR: Final = "; its error: "  # In a warning, this text comes before the error, which may contain private data.
_NEEDS_RETRY: Final = "waits for an operator, because the result of a step can't be stored, and each retry would run that step again"
_LIMITS: Final = SendMail("", [])


class OldestGrant(NamedTuple):
    """One of a worker's oldest grants, among keys that wait for no actor or signal."""

    node: str
    lock: str
    number: int
    waited_until: float = 0.0  # Each wait of the key changes this time, so a call that keeps polling doesn't hang.


class KeyFacts(NamedTuple):
    """The totals of a class with keys."""

    stored: int = 0
    active: int = 0
    stuck: int = 0
    waiting: int = 0
    state_bytes: int = 0
    is_full: bool = False
    error: str = ""  # The error of one of the stuck keys.
    grants: tuple[OldestGrant, ...] = ()
    large: int = 0  # The number of keys whose state is larger than `LARGE_STATE`.
    at_limit: int = 0  # The number of workers that have reached their limit of waiting calls.
    held_up_limit: int = 0  # The limit for calls whose callee is stuck, if a worker has reached that limit, or else 0.
    needs_retry: bool = False  # This is true if the key that `error` comes from waits for an operator's retry.
    # The number of keys that wait for a worker and have an ask in their mailbox.
    asks_in_line: int = 0
    rows: int = 0
    row_bytes: int = 0
    row_budget: int = 0
    are_all_away: bool = False  # This is true if each key with mail has left its process to wait, so that none needs a worker.


class AskFacts(NamedTuple):
    """The asks for which a named actor waits, or the keys of a class."""

    callees: tuple[str, ...] = ()  # The names of the asked actors, with the longest wait first.
    since: float | None = None  # The Unix time at which the longest wait began.
    callers: int = 0
    busiest: str = ""  # The name of the callee with the most waiting asks.
    # The time in which a callee sleeps or waits for a signal is no delay. If the oldest ask has had such time, this field has the start of
    # the longest delay among a sample of the asks, with the callee's name. That start is `STILL_WAITS` if all those callees only wait.
    delayed: tuple[float, str] | None = None

    @property
    def longest_delay(self) -> tuple[float, str]:
        return self.delayed or ((STILL_WAITS, "") if self.since is None else (self.since, self.callees[0]))


class ActorFacts(NamedTuple):
    """A copy of what the shared state knows about a name. Any thread may read it."""

    name: str
    record: ActorRecord | None  # This is None if the name belongs to a function or a running instance, and not to a class.
    holder: LockRequest | None
    processes: int
    positions: Mapping[str, StoredValue]
    keys: KeyFacts | None = None
    oldest_mail: float | None = None  # The Unix time at which the actor's oldest waiting message arrived.
    timers: int = 0
    next_due: int = NEVER  # The Unix time in milliseconds at which the next timer is due.
    letters: int = 0
    asks: AskFacts = AskFacts()
    patience: float = 0.0  # Warnings about long waits come this many seconds later. See `patience_for`.
    unkept: int = 0  # The number of dead letters among `letters` that exist only on the topic.
    calls: Mapping[str, Tally] = {}  # This maps each method to the totals of its calls.
    missing: Mapping[str, int] = {}  # This maps each method that no running process has to the number of its timers.
    open_waits: int = 0
    only_waits: bool = False  # This is true if a named actor's call sleeps or waits for a signal, directly or through its asks.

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
    """

    unfit: frozenset[str] = frozenset()
    short_of_room: bool = False


HEALTHY: Final = Hosts()


class ActorReport(NamedTuple):
    actors: tuple[ActorStatus, ...] | None = None
    warnings: tuple[StatusWarning, ...] = ()


def facts_of(state: SharedState) -> list[ActorFacts]:
    names = {*state.actors, *(lock.removeprefix(PREFIX) for lock in state.locks if lock.startswith(PREFIX))}
    return [_facts(state, name) for name in sorted(names)]


def _facts(state: SharedState, name: str) -> ActorFacts:
    table = state.actors
    keys = table.keyed.get(name)
    offers = state.locks.get(PREFIX + name, {}).values() if keys is None else keys.grants.workers.values()
    processes = len({(each.node, each.process) for each in offers})
    if name not in table:
        return ActorFacts(name, None, table.holder(name), processes, {})
    waiters = table.asks.waiters[name]
    # A waiting ask outlasts its caller's process. If the caller has no process, the callee is not the cause of the delay.
    runs = table.runs(table[name]) if keys is None else bool(processes)
    unkept = table.unkept[name].number if name in table.unkept else 0
    calls = WaitingCalls(table)

    def waited_until(key: str) -> float:
        return calls.waited_until(Party(name, key))

    return ActorFacts(
        name=name,
        record=copy.copy(table[name]),
        holder=table.holder(name),
        processes=processes,
        positions=dict(state.maps.get(PREFIX + name, {})),
        keys=None if keys is None else _key_facts(keys, waiters.keys, waited_until),
        oldest_mail=table.oldest_mail(name) if keys is None else _oldest_key_mail(keys, waited_until),
        timers=len(table.timers[name].rows),
        next_due=table.timers[name].next_due,
        letters=len(table.open_letters[name]) + unkept,
        unkept=unkept,
        calls=dict(table.calls[name].tallies),
        missing=table.missing_methods(name),
        asks=_ask_facts(waiters, calls) if runs else AskFacts(),
        patience=patience_for(table, name),
        open_waits=len(table.waits[name]),
        only_waits=keys is None and waited_until("") == STILL_WAITS,
    )


def _ask_facts(waiters: Waiters, calls: WaitingCalls) -> AskFacts:
    oldest = sorted((next(iter(asks)).since, callee) for callee, asks in waiters.by_callee.items())
    busiest = max(waiters.by_callee, key=lambda callee: len(waiters.by_callee[callee]), default="")
    facts = AskFacts(tuple(callee for _, callee in oldest[:MAX_CALLEES]), oldest[0][0] if oldest else None, len(waiters.keys), busiest)
    if not oldest or not calls.waited_until(next(iter(waiters.by_callee[oldest[0][1]])).callee):
        return facts
    sample = (ask for callee in facts.callees for ask in islice(waiters.by_callee[callee], SEARCHED))
    return facts._replace(delayed=min((max(ask.since, calls.waited_until(ask.callee)), ask.callee.actor) for ask in sample))


def _key_facts(keys: Keys, asking: Container[str], waited_until: Callable[[str], float]) -> KeyFacts:
    rows = keys.rows
    sample = [rows.head(key) for key in islice(rows.stuck, ERROR_SAMPLE)]
    causes = Counter(cause_of(head.error) for head in sample)
    stuck = max(sample, key=lambda head: (needs_retry(head), causes[cause_of(head.error)]), default=None)
    oldest = (
        held[key] for held in keys.grants.held.values() for key in _working(filterfalse(asking.__contains__, held), waited_until, MOST_HUNG)
    )
    has_no_mail_room = len(rows.mail) >= _LIMITS.class_most or rows.counters.mail_bytes >= _LIMITS.class_bytes
    return KeyFacts(
        stored=len(rows.heads),
        active=len(keys.grants),
        stuck=len(rows.stuck),
        waiting=len(rows.mail),
        state_bytes=rows.counters.state_bytes,
        is_full=has_no_mail_room or len(rows.heads) >= _LIMITS.most_keys or len(keys.timers.rows) >= _LIMITS.most_timers,
        error="" if stuck is None else stuck.error,
        grants=tuple(OldestGrant(keys.grants.workers[each.lock].node, each.lock, each.number, waited_until(each.key)) for each in oldest),
        large=rows.counters.large,
        at_limit=sum(worker.only_awaited for worker in keys.grants.workers.values()),
        held_up_limit=max((worker.held_up_limit for worker in keys.grants.workers.values()), default=0),
        needs_retry=stuck is not None and needs_retry(stuck),
        asks_in_line=rows.asks_in_line(""),
        rows=rows.counters.row_count,
        row_bytes=rows.counters.row_bytes,
        row_budget=rows.counters.row_budget,
        are_all_away=not (rows.lines or rows.stuck or keys.grants),
    )


def _working(keys: Iterable[str], waited_until: Callable[[str], float], most: int) -> Iterator[str]:
    """Yield the first keys whose calls don't only wait."""
    return islice((key for key in islice(keys, SEARCHED) if waited_until(key) != STILL_WAITS), most)


def _oldest_key_mail(keys: Keys, waited_until: Callable[[str], float]) -> float | None:
    """Return since when the oldest message is due, by a sample. No index has that."""
    rows = keys.rows
    sample = [
        *(each.key for line in rows.lines.values() for each in islice(line, SAMPLE)),
        *(key for held in keys.grants.held.values() for key in _working(held, waited_until, SAMPLE)),
        *islice(rows.stuck, SAMPLE),
    ]
    if not (heads := [head for head in map(rows.head, sample) if head.waiting]):
        return None
    # Messages may be large, so we read only the first message of the two keys that most likely have the oldest.
    # A key in a line may have a further wait that is still open, so only a granted key can be one that only waits.
    due = {head.key: waited_until(head.key) if head.key in keys.grants else head.waited_until for head in heads}
    likeliest = min(heads, key=lambda head: max(head.since, due[head.key])), max(heads, key=lambda head: head.waiting)
    return min(max(next(rows.messages(head)).message.time, due[head.key]) for head in likeliest)


def belongs_to_class(state: SharedState, name: str) -> bool:
    """Return whether a lock or a map is that of a registered or deleted class."""
    if not name.startswith(PREFIX):
        return name.startswith(KEYS) and name in state.locks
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
        self._since: dict[tuple[object, ...], float] = {}  # This maps each situation that still lasts to the time at which we first saw it.
        self._before: dict[tuple[object, ...], float] = {}  # This is `_since` as it was after the previous report.
        self._rates: dict[str, AskRates] = {}  # This maps the name of each actor to its recent rates of asks.
        self._waited_at: dict[str, float] = {}  # This maps a named actor to the Unix time at which we last saw that it only waits.

    def forget(self) -> None:
        """Don't count the time so far against any actor."""
        self._since = {}
        self._rates = {}

    def report(self, actors: Sequence[ActorFacts], backlog: Backlog, now: float, wall: float, hosts: Hosts = HEALTHY) -> ActorReport:
        """Return the report. `now` is monotonic, and `wall` is in Unix seconds."""
        self._before = self._since
        self._since = {}
        self._rates = {facts.name: self._rates.get(facts.name) or AskRates() for facts in actors}
        self._waited_at = {facts.name: wall if facts.only_waits else self._waited_at.get(facts.name, 0.0) for facts in actors}
        rows = []
        warnings: list[StatusWarning] = []
        for facts in actors:
            if (record := facts.record) is None:
                rows.append(ActorStatus(facts.name, "function", _host(facts), "running", facts.processes))
                continue
            row = _row(facts, record, wall)
            if record.paused_at:  # The timers of a paused actor are meant to wait, so they don't count as late.
                row = attrs.evolve(row, timer_delay=0.0)
            if row.oldest_wait is not None and (waited_at := self._waited_at[row.name]):
                row = attrs.evolve(row, oldest_wait=None if facts.only_waits else max(0.0, min(row.oldest_wait, wall - waited_at)))
            if facts.keys is None:
                row, problems = self._of_named(row, facts, record, backlog, now, wall, hosts)
            else:
                row, problems = self._of_keys(row, facts.keys, facts.asks, record, now, hosts)
            since, callee = facts.asks.longest_delay
            if since != STILL_WAITS and min(self._lasted(now, "asking", row.name), wall - since) >= HUNG + facts.patience:
                problems["asking"] = warning_kinds.ACTOR_ASKING(_why_asking(row, callee, wall - since))
            if facts.keys is not None and facts.keys.at_limit and facts.asks.callees:
                problems["asking"] = warning_kinds.ACTOR_ASKING(_why_at_limit(facts.keys, facts.asks))
            if record.paused_at:
                problems = {"paused": warning_kinds.ACTOR_PAUSED(_why_paused(record, wall)), **problems}
            problems |= _by_problem(self._overload(facts, record, row, now))
            # After an outage, timers are late for a moment, so we warn only if the delay lasts.
            is_late = (
                row.timer_delay > ON_TIME and self._lasted(now, "late", row.name) >= STALLED_AFTER and row.timer_delay >= STALLED_AFTER
            )
            problems |= _by_problem(_shared_problems(row, facts.patience, hosts, is_late, is_explained=not problems.keys() <= {"gap"}))
            problems |= _by_problem(_missing_methods(facts.missing))
            problems |= _by_problem(_risks(record, facts.keys, wall))
            rows.append(attrs.evolve(row, problems=tuple(problems)))
            warnings += (warning.wrapped(f"the actor {facts.name!r} ") for warning in problems.values())
        if len(warnings) > MOST_WARNINGS:
            more = len(warnings) - MOST_WARNINGS
            warnings[MOST_WARNINGS:] = [
                warning_kinds.MORE_OF_WORK(f"actors: {more:,} more warnings; see `coterie actors`", stands_for=more)
            ]
        return ActorReport(tuple(rows), tuple(warnings))

    def _lasted(self, now: float, *situation: object) -> float:
        """Note a situation. Returns the seconds for which all reports have had it."""
        self._since[situation] = self._before.get(situation, now)
        return now - self._since[situation]

    def _overload(self, facts: ActorFacts, record: ActorRecord, row: ActorStatus, now: float) -> Iterator[StatusWarning]:
        keys = facts.keys or KeyFacts()
        is_held_up = bool(keys.stuck or facts.open_waits) or (row.oldest_ask or 0.0) >= INTERVAL
        rates = self._rates[facts.name]
        rates.add(Sample(now, record, keys.asks_in_line, frozenset(keys.grants), is_held_up))
        if (overload := rates.overload) is not None:
            yield warning_kinds.ACTOR_OVERLOADED(why_overloaded(overload, facts.keys is not None, facts.asks.busiest))

    def _of_named(
        self, row: ActorStatus, facts: ActorFacts, record: ActorRecord, backlog: Backlog, now: float, wall: float, hosts: Hosts
    ) -> tuple[ActorStatus, dict[str, StatusWarning]]:
        waiting = record.received - record.handled + backlog.waiting[facts.name]
        token = facts.holder.token if facts.holder is not None else 0
        progress = record.handled + backlog.passed[facts.name]
        could_go_on = bool(waiting) and not facts.asks.callees and not record.paused_at and not facts.only_waits
        # The timeout of a call extends the limit only while a process has the turn, since no call runs otherwise.
        limit = STALLED_AFTER + (record.timeout if token else 0.0)
        stalled = could_go_on and self._lasted(now, "waiting", facts.name, token, progress) >= limit
        row = attrs.evolve(
            row,
            kind="function" if facts.is_function else "class",
            host=_host(facts),
            condition=_condition(facts, record, stalled, wall),
            topics=record.topics,
            waiting=waiting,
            state_bytes=record.state_bytes,
            missed=record.missed,
            gap=record.gap,
        )
        return row, _by_problem(_problems(row, facts, record, stalled, wall, hosts))

    def _of_keys(
        self, row: ActorStatus, keys: KeyFacts, asks: AskFacts, record: ActorRecord, now: float, hosts: Hosts
    ) -> tuple[ActorStatus, dict[str, StatusWarning]]:
        row = attrs.evolve(
            row,
            kind="keys",
            condition="paused" if record.paused_at else "running" if row.processes else "absent",
            waiting=keys.waiting,
            state_bytes=keys.state_bytes,
            keys=keys.stored,
            active_keys=keys.active,
            stuck_keys=keys.stuck,
            asking_keys=asks.callers,
        )
        if keys.rows or keys.row_budget:
            row = attrs.evolve(row, rows=keys.rows, row_bytes=keys.row_bytes, row_budget=keys.row_budget or None)
        limit = HUNG + record.timeout
        grants = () if record.paused_at else keys.grants
        hung = [grant for grant in grants if self._lasted(now, "granted", grant.lock, grant.number, grant.waited_until) >= limit]
        row = attrs.evolve(row, hung_keys=len(hung))
        needs_worker = bool(keys.waiting) and not keys.are_all_away
        is_absent = needs_worker and row.condition == "absent" and self._lasted(now, "absent", row.name) >= STALLED_AFTER
        return row, _by_problem(_key_problems(row, keys, hung, limit, is_absent, hosts))


def _by_problem(warnings: Iterable[StatusWarning]) -> dict[str, StatusWarning]:
    """Return the warnings by their names in `ActorStatus.problems`."""
    return {warning.facts.code.removeprefix("actor_"): warning for warning in warnings}


def _host(facts: ActorFacts) -> str:
    return facts.holder.node if facts.holder is not None else ""


def _row(facts: ActorFacts, record: ActorRecord, wall: float) -> ActorStatus:
    """Return the fields that named actors and classes with keys have in common."""
    return ActorStatus(
        name=facts.name,
        processes=facts.processes,
        last_error=_short(record.error),
        last_error_at=record.error_at or None,
        oldest_wait=None if facts.oldest_mail is None else max(0.0, wall - facts.oldest_mail),
        timers=facts.timers,
        timer_delay=max(0.0, wall - facts.next_due / 1000),
        dead_letters=facts.letters,
        unkept_letters=facts.unkept,
        calls=sum(sum(each.outcomes) for each in facts.calls.values()),
        failed_calls=sum(each.outcomes[FAILED] + each.outcomes[FAILED_AGAIN] for each in facts.calls.values()),
        waits_for=facts.asks.callees,
        open_waits=facts.open_waits,
        oldest_ask=None if facts.asks.since is None else max(0.0, wall - facts.asks.since),
    )


def _condition(facts: ActorFacts, record: ActorRecord, stalled: bool, wall: float) -> str:
    if record.lost:
        return "stopped"
    if record.paused_at:
        return "paused"
    if record.refused_on and wall < record.refused_at + REFUSED_FOR:
        return "blocked"
    if facts.holder is None:
        return "absent"
    if facts.is_function:
        return "running"
    began = facts.holder.token == record.token
    # A retrying actor doesn't count as hung, because the pause between attempts may be long.
    if stalled and not (began and record.condition == "retrying"):
        return "hung"
    return record.condition if began or record.condition in ("failed", "stopped") else "starting"


def _problems(
    actor: ActorStatus, facts: ActorFacts, record: ActorRecord, stalled: bool, wall: float, hosts: Hosts
) -> Iterator[StatusWarning]:
    """Yield the warnings, without the actor's name at their start."""
    if record.lost:
        yield warning_kinds.ACTOR_STOPPED(lost_to_damage(record))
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
        kind = warning_kinds.ACTOR_FAILED if ended.condition == "failed" else warning_kinds.ACTOR_STOPPED
        yield kind(text + ACTOR_ERROR, detail=_short(ended.error))
    if actor.condition == "retrying":
        remedy = f"correct the cause and run `coterie actors retry {name}`; use `coterie actors skip {name}` only if it can never finish"
        text = f"keeps failing on a message on {actor.host}, and later ones wait; {remedy}"
        if record.retry is not None and record.retry.pause >= UNTIL_RETRY:
            text = f"has a message that {_NEEDS_RETRY}; later ones wait too, so {remedy}"
        yield warning_kinds.ACTOR_RETRYING(text + ACTOR_ERROR, detail=actor.last_error)
    elif actor.condition == "hung":
        yield warning_kinds.ACTOR_HUNG(_why_hung(actor, record, hosts))
    elif actor.condition == "blocked":
        remedy = "register its class, or give the instance or function another name"
        yield warning_kinds.ACTOR_BLOCKED(
            f"has a state, so the running instance or function with its name on {record.refused_on} gets no records; {remedy}"
        )
    elif stalled:
        yield warning_kinds.ACTOR_ABSENT(f"has waiting messages ({actor.waiting:,}), but {_why_absent(hosts)}")
    if (count := record.received - record.handled) >= _LIMITS.most or record.mail_bytes >= _LIMITS.most_bytes:
        size = f"{count:,} messages, {record.mail_bytes:,} bytes"
        yield warning_kinds.ACTOR_FULL(
            f"has a full mailbox ({size}), which refuses senders; check that it runs, make it faster, or send less"
        )
    if record.gap and wall < record.gap_at + GAP_FOR:
        yield warning_kinds.ACTOR_GAP(
            f"has missed {record.gap}, which retention had removed; check its state, and keep more with `coterie topics retain`"
        )


def _key_problems(
    actor: ActorStatus, keys: KeyFacts, hung: list[OldestGrant], limit: float, is_absent: bool, hosts: Hosts
) -> Iterator[StatusWarning]:
    """Like `_problems`. Only an error may quote a key."""
    name = as_argument(actor.name)
    see = f"see `coterie actors keys --stuck {name}`"
    skip = f"`coterie actors skip --key KEY {name}`"
    if is_absent:
        yield warning_kinds.ACTOR_ABSENT(f"has waiting messages ({keys.waiting:,}), but {_why_absent(hosts)}")
    if keys.stuck:
        text = f"has stuck keys ({keys.stuck:,}), whose message keeps failing or whose state no process can read; {see}"
        if keys.needs_retry:
            text = f"has stuck keys ({keys.stuck:,}), and at least one {_NEEDS_RETRY}; {see}"
        text += f", then correct the cause and run `coterie actors retry {name}`; use {skip} only if a message can never finish"
        yield warning_kinds.ACTOR_STUCK_KEYS(text + ACTOR_ERROR, detail=_short(keys.error))
    if hung:
        remedy = (
            f"{see}, then end that process, or run `coterie locks break {as_argument(hung[0].lock)}`; "
            f"use {skip} only if its message can never finish"
        )
        if hosts.short_of_room:
            remedy = "the disks are nearly full, so only work that frees space is stored; free space on them"
        yield warning_kinds.ACTOR_HUNG_KEYS(f"has a key whose call has not ended for {limit:g} s on {hung[0].node}; {remedy}")
    if keys.is_full:
        yield warning_kinds.ACTOR_FULL(
            "has reached a limit for its keys, timers or waiting messages, and refuses senders; delete keys, or send less"
        )


def _shared_problems(actor: ActorStatus, patience: float, hosts: Hosts, is_late: bool, is_explained: bool) -> Iterator[StatusWarning]:
    """Like `_problems`. If another warning explains a long wait, that needs none."""
    if actor.oldest_wait is not None and actor.oldest_wait >= LONG_WAIT + patience and not is_explained:
        remedy = "start more processes, or raise its concurrency" if actor.kind == "keys" else "make it faster, or send less"
        yield warning_kinds.ACTOR_BEHIND(f"is behind: a message has waited for {brief_duration(actor.oldest_wait)}; {remedy}")
    if is_late:
        remedy = "check the leader's load, clock and disk, or let fewer timers fall due at once"
        if hosts.short_of_room:
            remedy = "the disks are nearly full, and timers wait until half of their reserve is free; free space on them"
        yield warning_kinds.ACTOR_LATE(f"has timers that are {brief_duration(actor.timer_delay)} late; {remedy}")
    if actor.dead_letters:
        yield warning_kinds.ACTOR_LETTERS(_why_letters(actor))


def _why_letters(actor: ActorStatus) -> str:
    name = as_argument(actor.name)
    parts = [f"has dead letters ({actor.dead_letters:,})"]
    if actor.dead_letters > actor.unkept_letters:
        parts.append(f"see `coterie actors letters {name}`, correct the cause, and run `coterie actors requeue {name}`")
    if actor.unkept_letters:
        parts.append(f"only the topic has {actor.unkept_letters:,} of them, and retention may have removed those")
        parts.append("requeue them with `coterie dead-letters`")
    return "; ".join(parts) + f", or run `coterie actors dismiss {name}`"


def _why_paused(record: ActorRecord, wall: float) -> str:
    since = brief_duration(max(0.0, wall - record.paused_at))
    return f"has been paused for {since}, so its messages and timers wait; run `coterie actors resume {as_argument(record.name)}`"


def _missing_methods(missing: Mapping[str, int]) -> Iterator[StatusWarning]:
    if missing:
        names = _short(", ".join(map(repr, sorted(missing))))
        remedy = "restore that name before they are due, and keep it until they are replaced"
        yield warning_kinds.ACTOR_MISSING_METHOD(
            f"has timers ({sum(missing.values()):,}) for a method that no running process has: {names}; {remedy}"
        )


def _risks(record: ActorRecord, keys: KeyFacts | None, wall: float) -> Iterator[StatusWarning]:
    """Yield the warnings about risks that delay no message."""
    limit = f"over {LARGE_STATE / MAX_DATA * 100:.0f} % of the limit of {MAX_DATA:,} bytes"
    remedy = "remove old data, or divide it among more keys"
    if keys is not None and keys.large:
        see = f"see `coterie actors keys --largest {as_argument(record.name)}`"
        yield warning_kinds.ACTOR_LARGE(f"has keys ({keys.large:,}) whose state is {limit}; {see}, then {remedy}")
    elif (record.state_bytes or 0) > LARGE_STATE:
        yield warning_kinds.ACTOR_LARGE(f"has a state of {record.state_bytes:,} bytes, which is {limit}; {remedy}")
    if keys is not None:
        yield from budget_warnings(keys.row_bytes, keys.row_budget)
    if record.dropped and wall < record.dropped_at + DROPPED_FOR:
        yield warning_kinds.ACTOR_DROPPED(f"has dropped a tell of {_short(record.dropped)}; give each message its own message_id")
    if record.unused and wall < record.unused_at + UNUSED_FOR:
        yield _why_unused(record.unused, where_to_look(record.name) if record.recorded else "")


def _why_unused(unused: str, see: str) -> StatusWarning:
    """The name of a step may quote the application's data, so it counts as an error."""
    public, has_step, _ = unused.partition("the step ")
    if has_step:
        return warning_kinds.ACTOR_UNUSED(explain(f"{_short(public)}a step") + see + ACTOR_ERROR, detail=_short(unused))
    return warning_kinds.ACTOR_UNUSED(explain(_short(unused)) + see)


def _why_at_limit(keys: KeyFacts, asks: AskFacts) -> str:
    if keys.held_up_limit:
        return (
            f"has keys ({asks.callers:,}) that wait, most of all for the actor {asks.busiest!r}, and a process is at its limit of "
            f"{keys.held_up_limit:,} calls whose callee is pausing before a retry, so new calls wait; "
            "correct that callee's error and run `coterie actors retry` for it, or start more processes"
        )
    return (
        f"has keys ({asks.callers:,}) that wait, most of all for the actor {asks.busiest!r}, and some processes ({keys.at_limit:,}) "
        "are at their limit of waiting calls; find out why that actor is slow, or start more processes"
    )


def _why_asking(actor: ActorStatus, callee: str, seconds: float) -> str:
    name = as_argument(actor.name)
    wait = f"has waited for the actor {callee!r} for {brief_duration(seconds)}"
    remedy = "and find out why that actor doesn't answer"
    if actor.kind == "keys":
        return f"has a key that {wait}; see `coterie actors keys --stuck {name}`, {remedy}"
    return f"{wait}; see `coterie actors show {name}`, {remedy}"


def _why_hung(actor: ActorStatus, record: ActorRecord, hosts: Hosts) -> str:
    remedy = f"end that process, or run `coterie locks break {as_argument(PREFIX + actor.name)}`"
    if record.condition == "hung":
        skip = f"use `coterie actors skip {as_argument(actor.name)}` only if its message can never finish"
        return f"hangs on {actor.host}: a call does not return; {remedy}; {skip}"
    if actor.host in hosts.unfit:
        return f"makes no progress, because its host {actor.host} can't serve; mend that host, or register the class on another one"
    if hosts.short_of_room:
        return f"makes no progress on {actor.host}: the disks are nearly full, so only work that frees space is stored; free space on them"
    limit = STALLED_AFTER + record.timeout
    return f"hangs on {actor.host}: it has handled no waiting message for {limit:g} s, so its process may be frozen; {remedy}"


def _why_absent(hosts: Hosts) -> str:
    if hosts.unfit:
        unfit = ", ".join(sorted(hosts.unfit))
        return f"{unfit} can't serve, and no process on another host has its class; mend that, or start a process that registers it"
    if hosts.short_of_room:
        return "no process has asked for its turn; start one that registers it, or free space on the disks"
    return "no process has its class; start one that registers it"


def _short(error: str) -> str:
    return error if len(error) <= MAX_ERROR else error[: MAX_ERROR - 1] + "…"

"""Lets a test wait for the actors of a real node, and move their time."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final, Protocol

from coterie.actors.errors import HandlerFailed, InvalidRequest, describe
from coterie.actors.messages import Status
from coterie.durable.running.failure_log import Failure, FailureLog, Place
from coterie.durable.running.tenure import Tenure
from coterie.durable.testing.staying import StayingCalls
from coterie.proto.dead_letter import ANSWERED, PREFIX
from coterie.proto.packing import pack
from coterie.sdk.link import Link
from coterie.state.codec import decode_result
from coterie.state.commands import Counted
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import FireTimers
from coterie.state.durable.letter_queries import decode_letters
from coterie.state.durable.letters import Letter
from coterie.state.durable.pending import MAX_TIMERS, PendingTimer, PendingWork, decode_timers, decode_work
from coterie.state.durable.repairs import MAX_STEP, RetryActor, RingTimers
from coterie.state.durable.replies import unknown_actor
from coterie.state.messages import StateRead, request
from coterie.transport.interruptions import ignoring_errors

POLL_INTERVAL: Final = 0.005  # The first pause between two polls of the node lasts this many seconds.
LONGEST_POLL_INTERVAL: Final = 0.1
CLOCK_TICK: Final = 0.002  # `advance` lets so many seconds pass after each due time, since the time of a command is cut to milliseconds.
SQLITE_IN_MEMORY: Final = (
    "threads can't wait for each other in a SQLite database in memory; in Django's DATABASES, give it "
    '"TEST": {"NAME": "test.sqlite3"} and "OPTIONS": {"transaction_mode": "IMMEDIATE"}'
)


class Receivers(Protocol):
    def starting_classes(self) -> set[str]: ...
    def tenures(self) -> list[Tenure]: ...


class ActorClock(Protocol):
    actors_ahead: float


class ActorWaiter:
    """Serves one call of `wait_for_actors`, `fire_timers` or `advance`.

    Args:
        receivers: Those of the running nodes. The cluster can't tell whether an `on_start` has ended, or a call has reacted to an outcome.
        logs: Those of all nodes. The first one remembers what the test has seen.
    """

    def __init__(self, link: Link, receivers: Sequence[Receivers], logs: Sequence[FailureLog], timeout: float) -> None:
        self._link = link
        self._receivers = receivers
        self._logs = logs
        self._seen = logs[0]
        self._timeout = timeout
        self._began = time.perf_counter()
        self._errors: dict[Place, Failure] = {}

    def wait(self) -> None:
        """Wait until all work has ended, waits or is held up, and raise its errors."""
        until = time.monotonic() + self._timeout
        pause = POLL_INTERVAL
        self._retry_raised()
        while True:
            work, left = self._find_work(until)
            # Failures are collected after the read of pending work, since a call reports its error before its commit.
            self._take_failures()
            self._take_letters(work)
            # The error of an ask is dropped once its actor has no work left, since the caller has then got an outcome.
            self._errors = {place: each for place, each in self._errors.items() if not each.is_ask or place.actor in left}
            # A failed message may be retried for ever, so the test waits only for the other messages.
            is_held_up = bool(self._errors) and all(name in work.actors and work.actors[name].is_held_up for name in left)
            if not left or is_held_up or time.monotonic() >= until:
                break
            time.sleep(pause)
            pause = min(1.5 * pause, LONGEST_POLL_INTERVAL)  # The pause grows, because the nodes in this process need the interpreter too.
        self._raise_errors()
        if left:
            raise TimeoutError(f"not within {self._timeout:g} s: the end of all messages of actors; left: {', '.join(left.values())}")

    def fire(self, actor: str, key: str, name: str) -> int:
        """Fire each matching timer once, and wait for its effects. "" matches all."""
        self.wait()
        if actor and actor not in decode_work(self._read("pending_work")).actors:
            raise InvalidRequest(unknown_actor(actor))
        timers = self._timers(actor, key, name)
        if len(timers) > MAX_TIMERS:
            raise InvalidRequest(f"more than {MAX_TIMERS:,} timers match; choose fewer with an actor, key=… or name=…")
        count = 0
        for timer in timers:
            if not any(each.generation == timer.generation for each in self._timers(timer.actor, timer.key, timer.name)):
                continue  # An earlier timer has cancelled or replaced this timer.
            result = decode_result(self._link.ask(request(RingTimers(timer.actor, [(timer.key, timer.name)]))).result)
            count += result.count if isinstance(result, Counted) else 0
            self.wait()
        return count

    def advance(self, clock: ActorClock, seconds: float) -> None:
        """Move the clock from one due time to the next, and wait for the effects of each."""
        until = time.monotonic() + self._timeout
        # Real time passes in addition, so two sleeps of a day end within two days, however slow the work between them is.
        end = clock.actors_ahead + seconds
        self.wait()
        while (ahead := decode_work(self._read("pending_work")).next_due / 1000 - time.time()) <= end:
            if time.monotonic() >= until:
                raise TimeoutError(
                    f"not within {self._timeout:g} s: all that is due within {seconds:g} s, since each tick of a timer runs; "
                    "advance by less, or raise timeout=…"
                )
            clock.actors_ahead = max(clock.actors_ahead, ahead)
            time.sleep(CLOCK_TICK)
            self._link.ask(request(FireTimers()))
            self.wait()
        clock.actors_ahead = end

    def _read(self, op: str, *values: object) -> bytes:
        return self._link.ask(StateRead(op, pack(values)))

    def _timers(self, actor: str, key: str, name: str) -> list[PendingTimer]:
        return decode_timers(self._read("pending_timers", actor, key, name))

    def _find_work(self, until: float) -> tuple[PendingWork, dict[str, str]]:
        """Return the facts, and a text for each actor that has work. "" is the outbox."""
        starting = self._starting()
        calls = StayingCalls([tenure for each in self._receivers for tenure in each.tenures()], until)
        before = work = decode_work(self._read("pending_work"))
        counts: dict[str, int] | None = {}
        if any(actor.has_topics for actor in work.actors.values()):
            # Only the status counts waiting records, by comparing each actor's positions with the ends of its topics.
            rows = self._link.ask(Status(local=True)).actors
            counts = None if rows is None else {row.name: row.waiting or 0 for row in rows}
            work = decode_work(self._read("pending_work"))
        left = {name: f"the start of {name!r}" for name in starting | self._starting()}
        # If the two reads differ, work may have moved between a topic and a mailbox meanwhile, so the wait continues.
        if counts is None or work.unsent or work != before:
            left[""] = "messages between actors"
        work = calls.add_to(work, self._seen.doubted)
        for name, actor in work.actors.items():
            if not actor.only_waits and (count := max(actor.messages, (counts or {}).get(name, 0))):
                left[name] = f"{count} of {name!r}" + (" (it is paused; resume it)" if actor.is_paused else "")
            elif actor.is_starting:
                left[name] = f"the start of {name!r}"
        return work, left

    def _starting(self) -> set[str]:
        return {name for each in self._receivers for name in each.starting_classes()}

    def _retry_raised(self) -> None:
        """End the pauses after the errors that the test has seen, and may have mended."""
        parties, self._seen.to_retry = self._seen.to_retry, set()
        for actor, key in parties:
            self._link.ask(request(RetryActor(actor, key)))

    def _take_failures(self) -> None:
        for log in self._logs:
            for place in list(log.failures):
                failure = log.failures.pop(place)
                # A retry that began between two waits only repeats an error that the test has already seen.
                is_outdated = place in self._seen.raised and failure.began < self._began
                if not is_outdated:
                    self._errors.setdefault(place, failure)

    def _take_letters(self, work: PendingWork) -> None:
        if work.last_letter <= self._seen.last_letter:
            return
        for name in work.actors:
            after: int | None = self._seen.last_letter
            while after is not None:
                page = decode_letters(self._read("open_letters", name, "", "", after, MAX_STEP))
                after = page.next
                for letter in page.letters:
                    # A later letter is left for the next poll, since its original exception may not have been collected yet.
                    if letter.id <= work.last_letter:
                        self._take_letter(letter)
        self._seen.last_letter = work.last_letter

    def _take_letter(self, letter: Letter) -> None:
        """Note a failure that has raised nothing here, such as a tell to a wrong name."""
        seq = int(letter.headers.get(PREFIX + "seq", 0))  # A `seq` of 0 means that the message has never reached a mailbox.
        place = Place(letter.actor, letter.key if seq else "", letter.topic, seq or -letter.id)
        if place not in self._seen.raised and ANSWERED not in letter.headers:  # The caller of an ask has got its error.
            error = HandlerFailed(f"a message has become a dead letter: {letter.headers.get(PREFIX + 'reason')}")
            self._errors.setdefault(place, Failure(error, self._began))

    def _raise_errors(self) -> None:
        for place, failure in self._errors.items():
            if place.topic:
                self._seen.raised.add(place)
            self._seen.to_retry.add((place.actor, place.key))
            note_actor(failure.error, Party(place.actor, place.key))
        raise_all([each.error for each in self._errors.values()])


def note_actor(error: BaseException, party: Party) -> None:
    with ignoring_errors():  # Adding a note fails if the error's class is frozen.
        error.add_note(f"in the actor {party}, where no caller gets this error")
        if "database table is locked" in str(error):
            error.add_note(SQLITE_IN_MEMORY)


def raise_all(errors: Sequence[BaseException]) -> None:
    """Raise one error unchanged, and several as a group."""
    if len(errors) > 1:
        raise BaseExceptionGroup(f"several calls have failed, first with {describe(errors[0])}", errors)
    if errors:
        raise errors[0]

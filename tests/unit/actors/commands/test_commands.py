"""The core of replicated commands: delivery, results and sessions."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.actors.commands import sessions as bounds
from coterie.actors.commands.sessions import Sessions
from coterie.actors.delivery.command_log import CommandLog
from coterie.actors.errors import AlreadyApplied, HandlerFailed, SessionExpired
from coterie.actors.messages import Applied
from coterie.proto.command import Command, UnknownCommand, decode_command, encode_command, encode_packed
from coterie.proto.errors import WireError

MINE, THEIRS = b"m" * 8, b"t" * 8


def record(op, ticket=1, session=None, number=0, origin=MINE):
    return encode_command(op, op.encode(), origin, ticket, session, number)


def run(commands, records, handle=lambda index, op, data: (True, data)):
    """Pass all records to a handler, and return the commands that it got."""
    got = []
    commands.decide(commands.position + 1, records)
    given_now = commands.to_apply()
    got += given_now
    commands.settle([handle(*command) for command in given_now])
    return got


def responses(commands):
    """Return what the proposers get, by ticket. Errors are returned as (type, text)."""
    return [
        (ticket, (type(answer), str(answer)) if isinstance(answer, Exception) else Applied(index, answer))
        for ticket, (index, answer) in commands.answers
    ]


# -- the record -------------------------------------------------------------------------------------------------------------------

names = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=60)


@given(
    names,
    st.binary(max_size=200),
    st.binary(min_size=8, max_size=8),
    st.integers(0, 1 << 62),
    st.none() | names,
    st.integers(1, (1 << 63) - 1),
)
def test_command_survives_encoding_and_decoding(op, data, origin, ticket, session, number):
    command = decode_command(encode_command(op, data, origin, ticket, session, number))
    assert command == Command(op, data, origin, ticket, session, number if session is not None else 0)


@given(st.binary(max_size=300))
def test_random_bytes_decode_to_a_command_or_raise_wire_error(data):
    try:
        command = decode_command(data)
    except WireError:
        return
    *values, more = msgspec.structs.astuple(command)
    op, first, origin, ticket, session, _ = values
    assert decode_command(encode_packed(op, [first, *more], origin, ticket, session) if more else encode_command(*values)) == command


@pytest.mark.parametrize("damage", [b"", b"\x90", b"\x95\x01", b"\xc0", record("a") + b"x", record("a")[:-1]])
def test_malformed_command_raises_wire_error(damage):
    with pytest.raises(WireError):
        decode_command(damage)


ODD_VALUES = [None, True, 1.0, -1, 0, 1, 2, (1 << 63) - 1, 1 << 63, "", "a", "a" * 255, "a" * 256, "😀" * 63, "😀" * 64, "12345678"]
ODD_VALUES += [b"", b"a", MINE, MINE + b"m", [], {}, msgspec.msgpack.Ext(1, MINE)]


@pytest.mark.parametrize("place", range(7))
def test_a_command_with_a_session_is_valid_or_not_however_its_length_is_encoded(place):
    def outcome(data):
        try:
            return repr(decode_command(data))
        except (WireError, UnknownCommand) as error:
            return type(error)

    for value in ODD_VALUES:
        values = [1, "op", b"data", MINE, 1, "session", 1]
        values[place] = value
        short = msgspec.msgpack.encode(values)
        assert outcome(short) == outcome(b"\xdc\x00\x07" + short[1:]), value


def test_later_format_raises_unknown_command():
    with pytest.raises(UnknownCommand, match="format 2"):
        decode_command(b"\x92\x02\xa1a")


# -- who gets what ----------------------------------------------------------------------------------------------------------------


def test_handler_gets_each_command_once_and_the_proposer_its_result():
    commands = CommandLog(MINE)
    got = run(commands, [record("a", 1), record("b", 7, origin=THEIRS), record("c", 2)])
    assert [op for _, op, _ in got] == ["a", "b", "c"] and commands.position == 3
    assert responses(commands) == [(1, Applied(1, b"a")), (2, Applied(3, b"c"))]


def test_failed_command_counts_as_applied():
    commands = CommandLog(MINE)
    run(commands, [record("a", 1), record("b", 2)], lambda index, op, data: (op != "a", data))
    assert responses(commands) == [(1, (HandlerFailed, "a")), (2, Applied(2, b"b"))]
    assert commands.position == 2 and commands.counters["commands_failed"] == 1


def test_retry_in_a_session_returns_the_first_result_without_calling_the_handler():
    commands = CommandLog(MINE)
    got = run(commands, [record("a", 1, "s", 1), record("a", 2, "s", 1), record("b", 3, "s", 2)])
    assert [op for _, op, _ in got] == ["a", "b"]
    got = run(commands, [record("a", 4, "s", 1, THEIRS), record("a", 5, "s", 1)])
    assert got == []
    a, b = Applied(1, b"a"), Applied(3, b"b")
    assert responses(commands) == [(1, a), (2, a), (3, b), (5, a)]


def test_unknown_session_must_start_with_number_one():
    commands = CommandLog(MINE)
    assert run(commands, [record("a", 1, "s", 2)]) == []
    (_, (kind, text)) = responses(commands)[0]
    assert kind is SessionExpired and "'s'" in text
    assert len(run(commands, [record("a", 2, "s", 1), record("b", 3, "s", 2)])) == 2


def test_retry_after_a_large_result_raises_already_applied():
    commands = CommandLog(MINE)
    big = bytes(bounds.MAX_RESULT + 1)
    run(commands, [record("a", 1, "s", 1)], lambda *_: (True, big))
    assert commands.answers.pop() == (1, (1, big))
    run(commands, [record("a", 2, "s", 1)])
    (ticket, (kind, text)) = responses(commands)[0]
    assert (ticket, kind) == (2, AlreadyApplied) and "number 1" in text


def test_malformed_commands_are_skipped_and_counted():
    commands = CommandLog(MINE)
    assert [op for _, op, _ in run(commands, [b"garbage", record("a"), b""])] == ["a"]
    assert commands.position == 3 and commands.counters["commands_malformed"] == 2


def test_command_of_a_later_version_stops_processing():
    commands = CommandLog(MINE)
    later = b"\x92\x02\xa1a"
    assert len(run(commands, [record("a"), later, record("b")])) == 1
    with pytest.raises(UnknownCommand):
        commands.decide(2, [later, record("b")])
    assert commands.position == 1 and commands.idle


def test_handler_skips_commands_that_it_has_already_applied():
    commands = CommandLog(MINE)
    commands.begin(0, Sessions(), 2)
    assert [op for _, op, _ in run(commands, [record("a", 1, "s", 1), record("b"), record("c"), record("a", 9, "s", 1)])] == ["c"]
    (ticket, (kind, text)) = responses(commands)[-1]  # applied before, but only the earlier handler knew the result
    assert (ticket, kind) == (9, AlreadyApplied) and "number 1" in text


@given(st.lists(st.tuples(st.sampled_from("abc"), st.none() | st.sampled_from("st"), st.integers(1, 4)), max_size=40), st.data())
def test_splitting_the_log_into_batches_changes_no_result(log, data):
    """Cut the log anywhere, and let the handler take any number of commands."""
    records = [record(op, at, session, number) for at, (op, session, number) in enumerate(log)]
    whole, pieces = CommandLog(MINE), CommandLog(MINE)
    expected = run(whole, records)
    got = []
    while pieces.position < len(records):
        if pieces.idle:
            first = pieces.position
            pieces.decide(first + 1, records[first : first + data.draw(st.integers(1, 9))])
        now = pieces.to_apply()
        if now:
            now = now[: data.draw(st.integers(1, len(now)))]
            got += now
            pieces.settle([(True, command[2]) for command in now])
    assert got == expected and responses(pieces) == responses(whole)


# -- sessions ---------------------------------------------------------------------------------------------------------------------


class Slow:
    """A simple model of the sessions: a list of all applied commands."""

    def __init__(self):
        self.applied = []

    def decide(self, index, session, number):
        known = self.remembered()
        mine = {row[2]: row for row in known if row[1] == session}
        if number in mine:
            return mine[number]
        if not mine and number != 1:
            return None
        if len(mine) >= bounds.PER_SESSION and number < min(mine):
            return None
        self.applied.append((index, session, number))
        self.forget(session)
        return (index, session, number)

    def remembered(self):
        return self.applied

    def forget(self, session):
        mine = sorted(row for row in self.applied if row[1] == session)
        if len(mine) > bounds.PER_SESSION:
            self.applied.remove(min(mine, key=lambda row: row[2]))
        while len(self.applied) > Sessions.max_rows:
            latest = {name: index for index, name, _ in self.applied}
            oldest = min(latest, key=latest.get)
            self.applied = [row for row in self.applied if row[1] != oldest]


tries = st.lists(st.tuples(st.sampled_from("abcde"), st.integers(1, 6)), max_size=60)


def decide_all(sessions, log, first=1):
    return [sessions.decide(index, *one) for index, one in enumerate(log, first)]


def outcome(verdict):
    return None if verdict.row is None else (verdict.row.index, verdict.row.session, verdict.row.number)


@given(tries)
def test_sessions_never_claim_to_remember_a_command_of_a_forgotten_session(small_bounds, log):
    sessions, latest = Sessions(), {}  # {session: its last command}
    forgotten = 0
    for index, (session, number) in enumerate(log, 1):
        verdict = sessions.decide(index, session, number)
        if verdict.row is not None and not verdict.again:
            latest[session] = index
        for name in latest.keys() - {row.session for row in sessions.rows()}:
            forgotten = max(forgotten, latest.pop(name))
        assert not any(sessions.remembers(after) for after in range(forgotten))
        assert sessions.remembers(index)


@given(tries)
def test_sessions_behave_like_the_simple_model(small_bounds, log):
    fast, slow = Sessions(), Slow()
    for index, (session, number) in enumerate(log, 1):
        assert outcome(fast.decide(index, session, number)) == slow.decide(index, session, number)
        assert len(fast) == len(slow.applied)


@given(tries, st.integers(0, 60))
def test_sessions_can_be_restored_to_an_earlier_command(small_bounds, log, back):
    sessions = Sessions()
    decide_all(sessions, log)
    then = sessions.at(min(back, len(log)))
    if then is None:
        return
    fresh = Sessions()
    decide_all(fresh, log[:back])
    assert [key(row) for row in then.rows()] == [key(row) for row in fresh.rows()]
    assert [outcome(v) for v in decide_all(then, log[back:], back + 1)] == [outcome(v) for v in decide_all(fresh, log[back:], back + 1)]


@given(tries)
def test_sessions_rebuilt_from_their_rows_behave_the_same(small_bounds, log):
    one = Sessions()
    for verdict in decide_all(one, log):
        if verdict.row is not None and not verdict.again:
            verdict.row.settle((True, b"x"))
    other = Sessions(one.rows())
    assert [outcome(v) for v in decide_all(one, log, 100)] == [outcome(v) for v in decide_all(other, log, 100)]


def key(row):
    return row.index, row.session, row.number


@pytest.fixture(scope="module")
def small_bounds():
    """Lower the limits.

    Module scope, because Hypothesis runs many examples in one test.
    """
    before = bounds.PER_SESSION, Sessions.max_rows, Sessions.max_history
    bounds.PER_SESSION, Sessions.max_rows, Sessions.max_history = 3, 7, 6
    yield
    bounds.PER_SESSION, Sessions.max_rows, Sessions.max_history = before

"""The shared state: maps, locks and jobs."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from coterie.actors.errors import InvalidRequest
from coterie.proto.command import UnknownCommand
from coterie.proto.packing import pack
from coterie.state import codec, commands
from coterie.state.codec import decode_result, encode
from coterie.state.commands import (
    FAILED,
    MAX_KEY,
    MAX_VALUE,
    STOPPED,
    SUCCEEDED,
    Acquire,
    BeginTerm,
    BreakLock,
    Claim,
    Conflict,
    Delete,
    Done,
    EndProcess,
    Expire,
    ExpireLeases,
    Finish,
    Granted,
    Owner,
    PutKey,
    Queued,
    Refused,
    Registered,
    RegisterJob,
    Release,
    Taken,
    UnregisterJob,
)
from coterie.state.jobs import schedules
from coterie.state.jobs.reports import jobs_status
from coterie.state.jobs.table import ABANDONED, INTERRUPTED, MAX_RANGES, RECENT_RUNS, SKIPPED, DueTimes, JobChanged, JobRecord
from coterie.state.limits import BEFORE_FORMAT_8
from coterie.state.locks import LockGranted
from coterie.state.maps import KeyChanged, sorted_keys
from coterie.state.ownership import Lost, Owned
from coterie.state.state import SharedState

NOW = 1_800_000_000_000  # on the hour
MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
N1, N2, N3 = Owner("n1", "p", 1), Owner("n2", "p", 1), Owner("n3", "p", 1)


class Numbered(SharedState):
    """A shared state that numbers its commands."""

    def do(self, command: commands.Command) -> Any:
        return decode_result(self.apply(self.revision + 1, *encode(command)))

    def acquire(self, owner: Owner, lock: str = "billing", ttl: float = 10, wait: bool = True) -> Any:
        return self.do(Acquire(lock, *owner, ttl=ttl, wait=wait))

    def register(self, owner: Owner, schedule: str = "every 1h", job: str = "report", repeat: bool = True, time: int = NOW) -> Any:
        return self.do(RegisterJob(job, owner.node, owner.process, schedule, ttl=10, repeat=repeat, time=time))

    def claim(self, owner: Owner, due: int, job: str = "report") -> Any:
        return self.do(Claim(job, due, *owner, ttl=10, time=due))

    def finish(self, due: int, token: int, outcome: str = SUCCEEDED, job: str = "report") -> Any:
        return self.do(Finish(job, due, token, outcome, time=due + 1))

    def expire(self, *nodes: str, ttl: float = 10, through: int | None = None) -> Any:
        return self.do(ExpireLeases(self.term, self.revision if through is None else through, dict.fromkeys(nodes, ttl)))

    def taken(self) -> list[Any]:
        """Remove and return the changes."""
        changes = self.changes[:]
        self.changes.clear()
        return changes

    def copy(self) -> Numbered:
        return self.restored(self.snapshot())


@pytest.fixture
def state() -> Numbered:
    return Numbered()


# -- maps -------------------------------------------------------------------------------------------------------------------------


def test_put_returns_a_revision_and_compares_it(state: Numbered) -> None:
    assert state.do(PutKey("flags", "a", b"1", if_revision=0)) == Done(1)
    assert state.do(PutKey("flags", "a", b"2", if_revision=0)) == Conflict(1)
    assert state.do(PutKey("flags", "a", b"2", if_revision=1)) == Done(3)
    assert state.do(PutKey("flags", "a", b"3", if_revision=1)) == Conflict(3)
    assert state.do(PutKey("flags", "b", b"3", if_revision=1)) == Conflict(0)
    assert [(key, entry.value, entry.revision) for key, entry in state.items("flags")] == [("a", b"2", 3)]


def test_delete_says_whether_the_key_existed(state: Numbered) -> None:
    state.do(PutKey("flags", "a", b"1"))
    assert state.do(Delete("flags", "a", if_revision=7)) == Conflict(1)
    assert state.do(Delete("flags", "a", if_revision=1)) == Done(3)
    assert state.do(Delete("flags", "a")) == Done(0)
    assert state.do(Delete("flags", "a", if_revision=0)) == Done(0)
    assert state.do(PutKey("flags", "a", b"1", if_revision=0)) == Done(6)


def test_a_map_lists_its_keys_with_a_prefix(state: Numbered) -> None:
    for key in ("b/2", "a/1", "b/1"):
        state.do(PutKey("flags", key, b""))
    state.do(PutKey("other", "b/3", b""))
    assert [key for key, _ in state.items("flags")] == ["a/1", "b/1", "b/2"]
    assert [key for key, _ in state.items("flags", "b/")] == ["b/1", "b/2"]
    assert state.items("absent") == []


def test_an_expiry_deletes_only_the_revision_that_has_expired(state: Numbered) -> None:
    state.do(PutKey("cache", "a", b"1", ttl=5))
    state.do(PutKey("cache", "a", b"2", ttl=5))
    assert state.do(Expire("cache", "a", 1)) == Done(0)
    assert state.do(Expire("cache", "a", 2)) == Done(4)
    assert state.do(Expire("cache", "a", 2)) == Done(0)
    assert state.taken() == [
        KeyChanged("cache", "a", b"1", 1, ttl=5),
        KeyChanged("cache", "a", b"2", 2, ttl=5),
        KeyChanged("cache", "a", None, 4, expired=True),
    ]


def test_commands_without_effect_cause_no_changes(state: Numbered) -> None:
    state.do(PutKey("flags", "a", b"1"))
    state.taken()
    state.do(PutKey("flags", "a", b"2", if_revision=0))
    state.do(Delete("flags", "b"))
    state.do(Delete("flags", "a", if_revision=9))
    assert state.taken() == []


def test_a_full_map_refuses_to_grow_but_can_be_emptied(state: Numbered) -> None:
    keys = [f"key {number}" for number in range(BEFORE_FORMAT_8.map_bytes // MAX_VALUE)]
    results = [state.do(PutKey("files", key, bytes(MAX_VALUE))) for key in keys]
    assert isinstance(results.pop(), Refused)
    assert all(isinstance(result, Done) for result in results)
    while isinstance(state.do(PutKey("files", f"small {state.revision}", bytes(100_000))), Done):
        pass
    refused = state.do(PutKey("other", "small", bytes(100_000)))
    assert isinstance(refused, Refused)
    assert str(BEFORE_FORMAT_8.map_bytes) in refused.text
    assert isinstance(state.do(PutKey("files", keys[0], bytes(MAX_VALUE))), Done)  # as large as before
    assert isinstance(state.do(PutKey("files", keys[0], b"")), Done)
    for key, _ in state.items("files"):
        assert isinstance(state.do(Delete("files", key)), Done)
    assert (state.maps.size, state.maps) == (0, {})


def test_one_key_written_often_keeps_the_size(state: Numbered) -> None:
    state.do(PutKey("flags", "a", b"old"))
    size, snapshot = state.maps.size, len(b"".join(state.snapshot()))
    op, data = encode(PutKey("flags", "a", b"new"))
    for index in range(100_000, 150_000):
        state.apply(index, op, data)
        state.changes.clear()
    assert state.maps.size == size
    assert len(b"".join(state.snapshot())) <= snapshot + 8  # the revisions have more digits


@pytest.mark.parametrize(
    ("command", "text"),
    [
        (PutKey("flags", "", b""), f"key must have 1 to {MAX_KEY} bytes in UTF-8, got 0"),
        (PutKey("flags", "é" * 600, b""), f"key must have 1 to {MAX_KEY} bytes in UTF-8, got 1200"),
        (PutKey("flags", "\ud800", b""), "lone surrogates"),
        (PutKey("flags", "a", bytes(MAX_VALUE + 1)), f"up to {MAX_VALUE} bytes"),
        (PutKey("flags", "a", b"", ttl=0), "ttl must be more than 0"),
        (PutKey("flags", "a", b"", ttl=float("nan")), "ttl must be more than 0"),
        (PutKey("m" * 256, "a", b""), "map must have 1 to 255 bytes"),
        (PutKey("flags", "a", "text"), "value has the type str"),  # type: ignore[arg-type]
        (Finish("report", 0, 1, "fine"), "outcome must be one of succeeded, failed, stopped"),
    ],
)
def test_a_command_beyond_a_limit_is_refused_before_and_in_the_log(state: Numbered, command: commands.Command, text: str) -> None:
    with pytest.raises(InvalidRequest, match=text):
        encode(command)
    if "surrogates" in text:
        return
    op = next(op for op, kind in commands.OPS.items() if kind is type(command))
    refused = decode_result(state.apply(1, op, pack((codec.FORMAT, *command))))
    assert isinstance(refused, Refused)
    assert text in refused.text
    assert state.maps == {}


@pytest.mark.parametrize("data", [b"", b"\xc1", pack(7), pack([]), pack([1]), pack([1, "flags", 2, b""]), pack(["1", "flags", "a", b""])])
def test_invalid_data_is_refused(state: Numbered, data: bytes) -> None:
    assert isinstance(decode_result(state.apply(1, "put", data)), Refused)


@given(
    st.lists(
        st.tuples(
            st.sampled_from(sorted(commands.OPS)),
            st.lists(
                st.sampled_from(["a", "n1", "succeeded", 1.0, 5, True, b"x", None, {"n1": 10.0}, {"n1": "x"}])
                | st.integers(-9, (1 << 64) - 1),
                max_size=8,
            ),
        ),
        max_size=20,
    )
)
@example([("begin_term", [0, 0, 1 << 63]), ("begin_term", [0, 1, 1 << 63])])
def test_no_data_stops_a_node(log: list[tuple[str, list[Any]]]) -> None:
    state = Numbered()
    for index, (op, values) in enumerate(log, 1):
        decode_result(state.apply(index, op, pack([codec.FORMAT, *values])))
    assert list(state.copy().snapshot()) == list(state.snapshot())


@given(
    st.sampled_from([1, 1, 1, True, 1.0, 0]),
    st.sampled_from(["a", "", "m" * 63, "\U0001f600" * 63, "\U0001f600" * 64, "m" * 255, b"a", None]),
    st.sampled_from(["a", "", "\U0001f600" * 256, "\U0001f600" * 257, "k" * MAX_KEY, b"a", 1]),
    st.sampled_from([b"", b"x", bytes(MAX_VALUE), bytes(MAX_VALUE + 1), "x", "eA==", None, [1]]),
    st.sampled_from([None, 0, -1, (1 << 64) - 1, True, 1.0, "1"]),
    st.sampled_from([b"", b"", b"\x00"]),
)
def test_a_put_is_valid_whether_or_not_it_is_decoded_the_fast_way(
    version: Any, name: Any, key: Any, value: Any, revision: Any, trailing: bytes
) -> None:
    """Only a put without further fields takes the fast way. Earlier versions have none."""
    fast, slow = (Numbered().apply(1, "put", pack([version, name, key, value, revision, None, *more]) + trailing) for more in ([], [0]))
    assert fast == slow


@pytest.mark.parametrize(
    ("result", "values"),
    [
        (Done(5), [0, 5]),
        (commands.Conflict(5), [1, 5]),
        (Refused("why"), [2, "why"]),
        (commands.Granted(5), [3, 5, 1]),
        (commands.Queued(), [4]),
        (commands.Taken("n1"), [5, "n1"]),
        (commands.Registered(5, {"1h": "n2"}), [6, 5, {"1h": "n2"}]),
    ],
)
def test_results_keep_the_encoding_of_earlier_versions(result: commands.Result, values: list[Any]) -> None:
    assert codec.encode_result(result) == pack(values)
    assert decode_result(pack(values)) == result


def test_a_node_never_skips_a_command_of_a_later_version(state: Numbered) -> None:
    with pytest.raises(UnknownCommand, match="put_many"):
        state.apply(1, "put_many", pack([1]))
    with pytest.raises(UnknownCommand, match="format 2"):
        state.apply(1, "put", pack([2, "flags", "a", b""]))
    assert state.revision == 0
    with pytest.raises(UnknownCommand):
        state.restored([pack(["state", 2, 0, 0])])
    with pytest.raises(UnknownCommand):
        state.restored([pack(["queue", 1])])


def test_later_versions_can_append_fields(state: Numbered) -> None:
    assert decode_result(state.apply(1, "put", pack([1, "flags", "a", b"1", None, None, "new"]))) == Done(1)
    assert decode_result(pack([0, 5, "new"])) == Done(5)
    state = state.restored([pack(["state", 1, 5, 2, 0, [], "new"]) + pack(["key", "flags", "a", b"1", 5, None, None, "new"])])
    assert (state.revision, state.term, state.maps.entry("flags", "a")) == (5, 2, (b"1", 5, None, None))


# -- locks ------------------------------------------------------------------------------------------------------------------------


def test_first_come_first_served_with_rising_tokens(state: Numbered) -> None:
    assert state.acquire(N1) == Granted(1)
    assert state.acquire(N2) == Queued()
    assert state.acquire(N3) == Queued()
    assert state.acquire(Owner("n4", "p", 1), wait=False) == Taken("n1")
    state.taken()
    assert state.do(Release("billing", *N1)) == Done(5)
    assert state.taken() == [LockGranted("billing", N2, 5)]
    state.do(Release("billing", *N2))
    assert state.taken() == [LockGranted("billing", N3, 6)]
    state.do(Release("billing", *N3))
    assert state.locks == {}
    assert state.acquire(N1) == Granted(8)


def test_a_repeated_request_keeps_the_lock_or_the_place(state: Numbered) -> None:
    assert (state.acquire(N1), state.acquire(N2), state.acquire(N3)) == (Granted(1), Queued(), Queued())
    assert (state.acquire(N1), state.acquire(N2)) == (Granted(1), Queued())
    state.do(Release("billing", *N1))
    assert state.acquire(N2) == Granted(6)
    assert state.do(Release("billing", *N1)) == Done(0)


def test_a_cancelled_request_leaves_the_queue(state: Numbered) -> None:
    for owner in (N1, N2, N3):
        state.acquire(owner)
    state.do(Release("billing", *N2))
    state.taken()
    state.do(Release("billing", *N1))
    assert state.taken() == [LockGranted("billing", N3, 5)]


def test_the_end_of_a_process_releases_its_locks_at_once(state: Numbered) -> None:
    state.acquire(N1)
    state.acquire(Owner("n1", "p", 2), "other")
    state.acquire(Owner("n1", "p", 3))  # the process also waits for its own lock
    state.acquire(Owner("n1", "q", 1))
    state.taken()
    assert state.do(EndProcess("n1", "p")) == Done(5)
    lost = [Lost("n1", Owned("lock", name, "p", number)) for name, number in (("billing", 1), ("billing", 3), ("other", 2))]
    assert state.taken() == [*lost, LockGranted("billing", Owner("n1", "q", 1), 5)]
    assert list(state.locks) == ["billing"]
    assert state.ownership.processes("n1") == {"q"}
    assert state.do(EndProcess("n1", "p")) == Done(0)


def test_a_waiter_whose_lease_has_ended_is_never_granted_the_lock(state: Numbered) -> None:
    for owner in (N1, N2, N3):
        state.acquire(owner)
    state.taken()
    state.expire("n1", "n2")
    assert state.taken() == [
        Lost("n1", Owned("lock", "billing", "p", 1)),
        Lost("n2", Owned("lock", "billing", "p", 1)),
        LockGranted("billing", N3, 4),
    ]


def test_leases_with_a_longer_time_to_live_continue(state: Numbered) -> None:
    state.acquire(N1, "short", ttl=10)
    state.acquire(N1, "long", ttl=60)
    state.expire("n1", ttl=10)
    assert list(state.locks) == ["long"]
    state.expire("n1", ttl=60)
    assert state.locks == {}


def test_an_expiry_spares_what_was_acquired_after_the_decision(state: Numbered) -> None:
    state.acquire(N1, "old")
    state.acquire(N1, "new")
    state.expire("n1", through=1)
    assert list(state.locks) == ["new"]


def test_an_earlier_leader_cannot_end_leases(state: Numbered) -> None:
    state.acquire(N1)
    assert state.do(BeginTerm(2)) == Done(2)
    assert state.do(BeginTerm(2)) == state.do(BeginTerm(1)) == Done(0)
    assert state.do(ExpireLeases(1, 1, {"n1": 10})) == Done(0)
    assert state.do(ExpireLeases(2, 1, {"n1": 10})) == Done(6)


def test_an_operator_breaks_a_lock(state: Numbered) -> None:
    state.acquire(N1)
    state.acquire(N2)
    state.taken()
    assert state.do(BreakLock("billing", token=7)) == Done(0)
    assert state.do(BreakLock("billing", token=1)) == Done(4)
    assert state.taken() == [Lost("n1", Owned("lock", "billing", "p", 1)), LockGranted("billing", N2, 4)]
    assert state.do(Release("billing", *N1)) == Done(0)
    assert state.do(BreakLock("billing")) == Done(6)
    assert state.do(BreakLock("billing")) == Done(0)


def test_locks_are_limited(state: Numbered) -> None:
    for number in range(BEFORE_FORMAT_8.locks):
        state.acquire(N1, f"lock {number}")
    assert isinstance(state.acquire(N1, "one more"), Refused)
    assert state.acquire(N2, "lock 0") == Queued()
    state.do(Release("lock 1", *N1))
    assert isinstance(state.acquire(N1, "one more"), Granted)
    state.do(BEFORE_FORMAT_8._replace(places=BEFORE_FORMAT_8.locks + 1))
    assert isinstance(state.acquire(N3, "lock 0"), Refused)


# -- jobs -------------------------------------------------------------------------------------------------------------------------


def test_each_due_time_is_granted_once(state: Numbered) -> None:
    state.register(N1)
    state.register(N2)
    job = state.jobs["report"]
    assert (job.due(NOW + MINUTE), job.next_due(NOW + MINUTE)) == (None, NOW + HOUR)  # nothing was missed before the first registration
    assert job.due(NOW + HOUR) == NOW + HOUR
    assert state.claim(N1, NOW + HOUR) == Granted(3)
    assert state.claim(N1, NOW + HOUR) == Granted(3)  # a retry
    assert state.claim(N2, NOW + HOUR) == Taken("n1")
    assert state.finish(NOW + HOUR, 3) == Done(6)
    assert state.claim(N2, NOW + HOUR) == Taken()
    assert job.due(NOW + HOUR + MINUTE) is None
    assert job.success is not None
    assert (job.success.due, job.success.node, job.success.ended) == (NOW + HOUR, "n1", NOW + HOUR + 1)


def test_a_due_time_claimed_too_early_never_blocks_earlier_ones(state: Numbered) -> None:
    state.register(N1)
    state.register(N2)
    ahead = NOW + 70 * 365 * DAY  # the clock of n1 is wrong for a month
    for hour in range(1, 31 * 24):
        granted = state.claim(N1, ahead + hour * HOUR)
        state.finish(ahead + hour * HOUR, granted.token)
    job = state.jobs["report"]
    for hour in range(1, 31 * 24):
        due = NOW + hour * HOUR
        assert job.due(due) == due
        granted = state.claim(N2, due)
        assert isinstance(granted, Granted)
        state.finish(due, granted.token)
        assert state.claim(N1, due) == Taken()
    assert state.claim(N1, NOW + HOUR) == Taken()
    assert state.claim(N1, ahead + HOUR) == Taken()
    assert job.next_due(NOW) == NOW + 31 * 24 * HOUR
    assert job.next_due(ahead) == ahead + 31 * 24 * HOUR


def test_the_latest_missed_run_is_made_up_once(state: Numbered) -> None:
    state.register(N1)
    state.do(EndProcess("n1", "p"))
    job = state.jobs["report"]
    assert job.due(NOW + 5 * HOUR) is job.next_due(NOW) is None  # no process registers it
    state.register(N2, time=NOW + 5 * HOUR + MINUTE)
    assert job.due(NOW + 5 * HOUR + MINUTE) == NOW + 5 * HOUR
    granted = state.claim(N2, NOW + 5 * HOUR)
    state.finish(NOW + 5 * HOUR, granted.token)
    assert job.due(NOW + 5 * HOUR + 2 * MINUTE) is None


def test_a_missed_run_is_made_up_after_the_repeat_of_an_earlier_one(state: Numbered) -> None:
    """A claim during the repeat would skip it."""
    state.register(N1)
    first = state.claim(N1, NOW + HOUR)
    state.finish(NOW + HOUR, first.token, STOPPED)
    state.do(EndProcess("n1", "p"))
    back, job = NOW + 5 * HOUR + MINUTE, state.jobs["report"]
    state.register(N2, time=back)
    assert job.due(back) == NOW + HOUR
    repeat = state.do(Claim("report", NOW + HOUR, *N2, ttl=10, time=back))
    assert job.due(back + MINUTE) is None
    state.finish(NOW + HOUR, repeat.token)
    assert job.due(back + 2 * MINUTE) == NOW + 5 * HOUR


def test_a_new_schedule_has_missed_nothing(state: Numbered) -> None:
    state.register(N1, "cron 0 3 * * * UTC")
    state.register(N1, "cron 0 4 * * * UTC", time=NOW + 10 * DAY)
    assert state.jobs["report"].due(NOW + 10 * DAY + MINUTE) is None


def test_a_wrong_clock_at_the_registration_does_not_stop_the_job(state: Numbered) -> None:
    state.register(N1, time=NOW + 365 * DAY)
    job = state.jobs["report"]
    assert job.due(NOW + HOUR) == NOW + HOUR
    state.register(N1, time=NOW + HOUR + MINUTE)
    assert job.due(NOW + HOUR + MINUTE) is None
    assert job.due(NOW + HOUR + 30_000) is None  # the clock of another node is a little behind


def test_an_overlapping_run_is_skipped_and_recorded(state: Numbered) -> None:
    state.register(N1)
    state.register(N2)
    granted = state.claim(N1, NOW + HOUR)
    job = state.jobs["report"]
    assert job.due(NOW + 2 * HOUR) == NOW + 2 * HOUR
    assert state.claim(N2, NOW + 2 * HOUR) == Taken()
    assert job.due(NOW + 2 * HOUR) is None
    assert [(run.due, run.outcome) for run in job.recent] == [(NOW + 2 * HOUR, SKIPPED)]
    state.finish(NOW + HOUR, granted.token)
    assert job.due(NOW + 2 * HOUR + MINUTE) is None
    assert isinstance(state.claim(N2, NOW + 3 * HOUR), Granted)


def test_the_status_shows_where_a_run_hangs_that_many_others_have_waited_for(state: Numbered) -> None:
    state.register(N1)
    for hour in range(1, 12):
        state.claim(N1, NOW + hour * HOUR)
    (job,) = jobs_status(state, NOW + 12 * HOUR)
    assert job.last_outcome == SKIPPED
    assert [(run.outcome, run.node) for run in job.runs if run.outcome != SKIPPED] == [("running", "n1")]


def test_the_run_of_a_dead_process_is_repeated_once(state: Numbered) -> None:
    for owner in (N1, N2, N3):
        state.register(owner)
    due, job = NOW + HOUR, state.jobs["report"]
    state.claim(N1, due)
    state.taken()
    state.expire("n1")
    assert JobChanged("report") in state.taken()
    assert job.due(due + MINUTE) == due
    second = state.claim(N2, due)
    assert (second.attempt, state.claim(N3, due)) == (2, Taken("n2"))
    state.do(EndProcess("n2", "p"))
    assert job.due(due + MINUTE) is None
    assert state.claim(N3, due) == Taken()
    assert [(run.due, run.attempt, run.outcome) for run in job.recent] == [(due, 2, ABANDONED)]


def test_a_planned_stop_does_not_use_up_the_repeat(state: Numbered) -> None:
    for owner in (N1, N2, N3):
        state.register(owner)
    due, job = NOW + HOUR, state.jobs["report"]
    for attempt, owner in enumerate((N1, N2, N1), 1):
        granted = state.claim(owner, due)
        assert granted.attempt == attempt
        assert isinstance(state.finish(due, granted.token, STOPPED), Done)
        assert job.runs[due].outcome == INTERRUPTED
    state.claim(N1, due)
    state.do(EndProcess("n1", "p"))
    assert state.claim(N2, due).attempt == 5
    state.do(EndProcess("n2", "p"))
    assert job.due(due + MINUTE) is None


def test_a_job_without_repeat_runs_at_most_once(state: Numbered) -> None:
    state.register(N1, repeat=False)
    state.register(N2, repeat=False)
    granted = state.claim(N1, NOW + HOUR)
    state.finish(NOW + HOUR, granted.token, STOPPED)
    state.claim(N1, NOW + 2 * HOUR)
    state.expire("n1")
    job = state.jobs["report"]
    assert job.due(NOW + 2 * HOUR) is None
    assert [run.outcome for run in job.recent] == [STOPPED, ABANDONED]


def test_a_failed_run_is_recorded_and_not_repeated(state: Numbered) -> None:
    state.register(N1)
    granted = state.claim(N1, NOW + HOUR)
    state.do(Finish("report", NOW + HOUR, granted.token, FAILED, "ValueError: " + "x" * 2000))
    job = state.jobs["report"]
    assert job.due(NOW + HOUR) is None
    assert job.success is None
    assert job.recent[-1].text.startswith("ValueError: x")
    assert len(job.recent[-1].text) == commands.MAX_TEXT


def test_a_run_that_succeeds_after_its_lease_ended_is_not_repeated(state: Numbered) -> None:
    state.register(N1)
    state.register(N2)
    first = state.claim(N1, NOW + HOUR)
    state.expire("n1")
    assert state.finish(NOW + HOUR, first.token, FAILED) == Done(
        0
    )  # the function may have raised only because `run.check()` reported the lost lease
    assert isinstance(state.finish(NOW + HOUR, first.token), Done)
    assert state.claim(N2, NOW + HOUR) == Taken()


def test_a_late_end_does_not_touch_the_repeat(state: Numbered) -> None:
    state.register(N1)
    state.register(N2)
    first = state.claim(N1, NOW + HOUR)
    state.expire("n1")
    second = state.claim(N2, NOW + HOUR)
    assert state.finish(NOW + HOUR, first.token) == Done(0)
    assert isinstance(state.finish(NOW + HOUR, second.token), Done)


def test_a_repeat_waits_for_a_run_that_began_in_between(state: Numbered) -> None:
    state.register(N1)
    state.register(N2)
    state.claim(N1, NOW + HOUR)
    state.expire("n1")
    second = state.claim(N2, NOW + 2 * HOUR)
    job = state.jobs["report"]
    assert state.claim(N2, NOW + HOUR) == Taken("n2")
    state.finish(NOW + 2 * HOUR, second.token)
    assert job.due(NOW + 2 * HOUR) == NOW + HOUR
    assert state.claim(N2, NOW + HOUR).attempt == 2


def test_a_claim_that_arrives_after_the_process_died_is_refused(state: Numbered) -> None:
    state.register(N1)
    state.register(N2)
    state.do(EndProcess("n1", "p"))
    assert isinstance(state.claim(N1, NOW + HOUR), Refused)
    assert isinstance(state.claim(N1, NOW + HOUR, "unknown"), Refused)


def test_a_job_without_a_schedule_always_runs_in_one_process(state: Numbered) -> None:
    state.register(N1, schedules.ALWAYS)
    state.register(N2, schedules.ALWAYS)
    job = state.jobs["report"]
    assert (job.due(NOW), job.next_due(NOW)) == (NOW, None)
    first = state.claim(N1, NOW)
    assert job.due(NOW + 1) is None
    assert state.claim(N2, NOW + 1) == Taken("n1")
    state.finish(NOW, first.token, FAILED)
    assert isinstance(state.claim(N2, NOW - HOUR), Granted)  # its clock is behind
    state.do(EndProcess("n2", "p"))
    assert job.due(NOW + 2) == NOW + 2
    assert [run.outcome for run in job.recent] == [FAILED, ABANDONED]


def test_a_job_that_always_runs_now_does_not_repeat_a_due_time_from_before(state: Numbered) -> None:
    """Otherwise all its later runs would be named after that time."""
    state.register(N1)
    state.finish(NOW + HOUR, state.claim(N1, NOW + HOUR).token, STOPPED)
    state.register(N1, schedules.ALWAYS)
    assert state.jobs["report"].due(NOW + 2 * HOUR) == NOW + 2 * HOUR


def test_the_last_registration_decides_the_schedule(state: Numbered) -> None:
    assert state.register(N1, "every 1h") == Registered(1, {})
    assert state.register(N2, "every 2h") == Registered(2, {"every 1h": "n1"})
    job = state.jobs["report"]
    assert job.schedule == "every 2h"
    assert state.do(UnregisterJob("report", "n2", "p")) == Done(3)
    assert job.schedule == "every 1h"
    assert state.do(UnregisterJob("report", "n2", "p")) == Done(0)
    state.do(UnregisterJob("report", "n1", "p"))
    assert job.next_due(NOW) is None


def test_a_schedule_of_a_later_version_is_never_due_here(state: Numbered) -> None:
    state.register(N1, "lunar full-moon")
    job = state.jobs["report"]
    assert job.due(NOW) is job.next_due(NOW) is None


def test_old_jobs_make_room_for_new_ones(state: Numbered) -> None:
    for number in range(BEFORE_FORMAT_8.jobs):
        state.register(N1, job=f"job {number}")
    assert isinstance(state.register(N1, job="one more"), Refused)
    state.do(UnregisterJob("job 7", "n1", "p"))
    state.do(UnregisterJob("job 3", "n1", "p"))
    assert isinstance(state.register(N1, job="one more"), Registered)
    assert "job 7" not in state.jobs
    assert len(state.jobs) == BEFORE_FORMAT_8.jobs


def test_a_daily_job_runs_daily_though_everything_restarts_every_hour(state: Numbered) -> None:
    runs = list[int]()
    for minute in range(0, 30 * 24 * 60, 10):
        now = NOW + minute * MINUTE
        for node in ("n1", "n2", "n3"):
            owner = Owner(node, f"p{minute // 60}", minute)
            if minute % 60 == 0:
                state.do(EndProcess(node, f"p{minute // 60 - 1}"))
                state.register(owner, schedules.every("24h"), time=now)
            due = state.jobs["report"].due(now)
            if due is not None and isinstance(granted := state.claim(owner, due), Granted):
                runs.append(due)
                if minute % 60:  # at the hour, the process is killed during the run, and another one repeats it
                    state.finish(due, granted.token)
    days = sorted(set(runs))
    assert len(days) == 30
    assert all(later - earlier == DAY for earlier, later in pairwise(days))


@given(st.lists(st.tuples(st.integers(0, 2), st.integers(-5 * HOUR, 5 * HOUR), st.integers(0, 90)), max_size=40))
def test_clock_jumps_never_run_a_due_time_twice(steps: list[tuple[int, int, int]]) -> None:
    """n0 has the right time. The clocks of n1 and n2 jump."""
    state, clocks, now, runs = Numbered(), [0, 0, 0], NOW, list[int]()
    for node in range(3):
        state.register(Owner(f"n{node}", "p", 0))
    for jumper, jump, minutes in steps:
        clocks[jumper] = jump if jumper else 0
        for _ in range(minutes):
            now += MINUTE
            for node, error in enumerate(clocks):
                due = state.jobs["report"].due(now + error)
                if due is not None:
                    granted = state.claim(Owner(f"n{node}", "p", state.revision), due)
                    assert isinstance(granted, Granted)
                    runs.append(due)
                    state.finish(due, granted.token)
    assert len(runs) == len(set(runs))
    assert set(range(NOW + HOUR, now + 1, HOUR)) <= set(runs)


@given(st.lists(st.integers(0, 500), unique=True))
def test_claimed_due_times_are_never_forgotten(dues: list[int]) -> None:
    claimed = DueTimes()
    for place, due in enumerate(dues):
        if due not in claimed:
            claimed.add(due)
        assert all(each in claimed for each in dues[: place + 1])
        assert len(claimed.ranges) <= MAX_RANGES
        assert claimed.ranges == sorted(claimed.ranges)
        if place < MAX_RANGES:
            assert all((each in claimed) == (each in dues[: place + 1]) for each in range(501))


# -- replicas ---------------------------------------------------------------------------------------------------------------------

names = st.sampled_from("ab")
nodes = st.sampled_from(["n1", "n2", "n3"])
ttls = st.sampled_from([10.0, 60.0])
times = st.integers(0, 9).map(lambda hours: NOW + hours * HOUR)
owners = st.builds(Owner, nodes, names, st.integers(1, 2))
random_commands = st.one_of(
    st.builds(PutKey, names, names, st.binary(max_size=3), st.none() | st.integers(0, 5), st.none() | ttls),
    st.builds(Delete, names, names, st.none() | st.integers(0, 5)),
    st.builds(Expire, names, names, st.integers(1, 40)),
    st.builds(lambda lock, owner, *rest: Acquire(lock, *owner, *rest), names, owners, ttls, st.booleans(), times),
    st.builds(lambda lock, owner, time: Release(lock, owner.node, owner.process, owner.number, time), names, owners, times),
    st.builds(BreakLock, names, st.just(0), times),
    st.builds(RegisterJob, names, nodes, names, st.sampled_from(["every 1h", "every 2h", schedules.ALWAYS]), ttls, st.booleans(), times),
    st.builds(UnregisterJob, names, nodes, names, times),
    st.builds(
        lambda job, due, owner, ttl, time: Claim(job, due, owner.node, owner.process, owner.number, ttl, time),
        names,
        times,
        owners,
        ttls,
        times,
    ),
    st.builds(Finish, names, times, st.just(0), st.sampled_from(commands.OUTCOMES), st.text(max_size=3), times),  # `played` sets the token
    st.builds(EndProcess, nodes, names, times),
    st.builds(BeginTerm, st.integers(1, 3), st.integers(0, 50), st.integers(0, 5000)),
    st.builds(ExpireLeases, st.integers(0, 3), st.integers(0, 40), st.dictionaries(nodes, ttls, max_size=3), times),
)


def played(state: Numbered, command: commands.Command) -> commands.Command:
    """Return the command with the token of the run that it refers to."""
    if isinstance(command, Finish) and command.job in state.jobs and command.due in state.jobs[command.job].runs:
        return command._replace(token=state.jobs[command.job].runs[command.due].token)
    return command


@given(st.lists(random_commands, max_size=40), st.integers(0, 40))
@pytest.mark.ci
def test_a_replica_restored_from_a_snapshot_stays_equal(log: list[commands.Command], place: int) -> None:
    first, second = Numbered(), Numbered()
    for command in log[:place]:
        command = played(first, command)
        assert first.do(command) == second.do(command)
    second = second.copy()
    first.taken()
    for command in log[place:]:
        command = played(first, command)
        assert first.do(command) == second.do(command)
        assert first.taken() == second.taken()
    assert list(first.snapshot()) == list(second.snapshot())
    assert first.maps.size == second.maps.size
    assert [first.ownership.processes(node) for node in ("n1", "n2", "n3")] == [
        second.ownership.processes(node) for node in ("n1", "n2", "n3")
    ]


@given(st.lists(random_commands, max_size=60))
def test_locks_and_runs_have_one_owner_and_rising_tokens(log: list[commands.Command]) -> None:
    state = Numbered()
    tokens: dict[str, int] = {}
    attempts: set[tuple[str, int, int]] = set()
    for command in log:
        command = played(state, command)
        running = {name: job.running for name, job in state.jobs.items()}
        result = state.do(command)
        for change in state.taken():
            if isinstance(change, LockGranted):
                assert change.token > tokens.get(change.lock, 0)
                tokens[change.lock] = change.token
        for places in state.locks.values():
            assert [place.token > 0 for place in places.values()] == [True] + [False] * (len(places) - 1)
        if isinstance(command, Claim) and isinstance(result, Granted) and result.token == state.revision:
            assert running[command.job] is None
            if state.jobs[command.job].schedule != schedules.ALWAYS:
                assert (command.job, command.due, result.attempt) not in attempts
            attempts.add((command.job, command.due, result.attempt))
        for job in state.jobs.values():
            assert sum(run.outcome == "" for run in job.runs.values()) <= 1
            assert len(job.recent) <= RECENT_RUNS
        assert owned(state) == {
            (node, each) for node in ("n1", "n2", "n3") for process in "ab" for each in state.ownership.of_process(node, process)
        }


def owned(state: SharedState) -> set[tuple[str, Owned]]:
    """Return what the nodes own, calculated from the locks and jobs."""
    places = {
        (place.node, Owned("lock", name, place.process, place.number)) for name, each in state.locks.items() for place in each.values()
    }
    jobs: list[JobRecord] = list(state.jobs.values())
    registered = {(each.node, Owned("job", job.name, each.process)) for job in jobs for each in job.registrations.values()}
    runs = {(run.node, Owned("run", job.name, run.process, run.due)) for job in jobs if (run := job.running)}
    return places | registered | runs


def test_a_large_state_is_split_into_chunks(state: Numbered) -> None:
    for number in range(40):
        state.do(PutKey("files", str(number), bytes(100_000)))
    chunks = list(state.snapshot())
    assert len(chunks) == 4
    other = Numbered.restored(iter(chunks))
    assert other.items("files") == state.items("files")


def test_the_keys_of_a_large_map_are_sorted(state: Numbered) -> None:
    for number in range(25_000):
        state.do(PutKey("large", f"{number * 7919 % 25_000:05}", b""))
    assert sorted_keys(state.maps["large"]) == [f"{number:05}" for number in range(25_000)]
    assert [key for key, _ in state.items("large", "0123")] == [f"0123{digit}" for digit in range(10)]


def test_a_snapshot_does_not_change_while_it_is_read(state: Numbered) -> None:
    state.do(PutKey("flags", "a", b"1"))
    state.register(N1)
    state.acquire(N1)
    before, chunks = list(state.snapshot()), state.snapshot()
    state.do(PutKey("flags", "b", b"1"))
    state.claim(N1, NOW + HOUR)
    state.acquire(N2)
    assert list(chunks) == before

"""The rules for actors in the shared state that the simulator doesn't reach."""

import msgspec
import pytest

from coterie.actors.buffer.storage import MemoryStorage
from coterie.actors.errors import InvalidRequest
from coterie.proto.command import STATE_TOPIC, UnknownCommand
from coterie.proto.formats import FORMAT_9, FORMAT_12, NEWEST_FORMAT, VERSIONS
from coterie.state.codec import decode, decode_result
from coterie.state.commands import ACTOR_OPS, NOTHING, Acquire, BreakLock, Counted, Declined, Done, MovePositions, Refused, Taken
from coterie.state.durable.commands import (
    BEGIN_FORMAT,
    MAX_MAIL,
    BeginFormat11,
    Checkpoint,
    DeleteActor,
    ExpireRows,
    KeyCommit,
    KeyCommits,
    RegisterActor,
    ReplaceState,
    SendMail,
    SentOutbox,
)
from coterie.state.durable.messages import MAX_DATA, Mail, Output, StoredRetry, size_of
from coterie.state.durable.wire import encode_for_actor
from coterie.state.limits import SetLimits
from coterie.state.positions import NEXT, PREFIX
from coterie.state.state import SharedState
from tools.earlier_formats import encode_in_earliest_format

REPLY = Output("reply", "", b"42")
RECORD = Output("publish", "totals", b"1")


class Replica:
    """A state with the actor "a", whose turn a process has. Each command is one entry."""

    def __init__(self, form=NEWEST_FORMAT):
        self.state = SharedState()
        self.time = 1_700_000_000.0
        self.do(SetLimits())
        self.do(RegisterActor("a"))
        if form > FORMAT_9:
            self.do(BEGIN_FORMAT[form]())
        self.take_turn()

    @property
    def actors(self):
        return self.state.actors

    def do(self, command):
        return self.apply(*encode_in_earliest_format(command))

    def apply(self, op, data):
        self.actors.clock.entry = self.state.index + 1
        self.actors.clock.time = self.time
        return decode_result(self.state.apply(self.state.index + 1, op, data))

    def take_turn(self):
        self.do(Acquire(PREFIX + "a", "n1", "p1", self.state.index, 10.0, True))
        self.token = self.actors.holder("a").token

    def end_turn(self):
        self.do(BreakLock(PREFIX + "a"))

    def checkpoint(self, **fields):
        actor = self.actors["a"]
        return Checkpoint("a", self.token, actor.revision, None, actor.handled, {}, {}, [], "dead-letters")._replace(**fields)

    def store(self, **fields):
        return self.do(self.checkpoint(**fields))

    def ask(self, *tickets, **limits):
        """Send messages whose data is their ticket, which is kept for a minute."""
        return self.do(SendMail("a", [Mail(ticket, None, ticket, 60, True) for ticket in tickets], **limits))

    def waiting(self):
        return [message.data for message in self.actors.mail("a", 0).messages]

    def work_for(self, seconds):
        for _ in range(seconds):
            self.time += 1
            self.move_clock()

    def move_clock(self):
        """Let the clock of tickets follow the time."""
        self.do(ExpireRows() if self.state.format >= FORMAT_12 else self.checkpoint())

    def reload_snapshot(self):
        self.state = SharedState.restored(self.state.snapshot())

    def reload_commit(self):
        storage = MemoryStorage()
        chunks, changes = self.state.begin_commit()
        storage.change(changes)
        self.state = SharedState.restored(chunks, storage)


@pytest.fixture(params=[FORMAT_9, NEWEST_FORMAT], ids=["format 9", "newest"])  # no recorded stream stays in format 9
def replica(request):
    return Replica(request.param)


# -- mailboxes


@pytest.mark.parametrize("limit", [{"most": 2}, {"most_bytes": 2 * size_of(Mail(b"1"))}])
def test_a_full_mailbox_declines_new_messages_and_confirms_repeats(replica, limit):
    assert replica.ask(b"1", b"2", b"3", b"1", b"4", **limit) == Declined([2, 4])
    assert replica.waiting() == [b"1", b"2"]
    replica.store(handled=1)
    assert isinstance(replica.ask(b"3", **limit), Done)
    assert replica.waiting() == [b"2", b"3"]


def test_a_full_mailbox_takes_the_messages_of_actors(replica):
    assert replica.ask(b"1", b"2", most=1) == Declined([1])
    replica.store(outputs=[Output("tell", "a", b"told")])
    assert replica.waiting() == [b"1", b"told"]


def test_a_tell_to_an_unknown_actor_becomes_a_dead_letter(replica):
    replica.store(outputs=[Output("tell", "nobody", b"told")])
    (row,) = replica.actors.outbox
    assert row.output[:3] == ("publish", "dead-letters", b"told")
    assert "nobody has registered" in str(row.output.headers)


def test_the_limit_of_actors_refuses_only_new_names(replica):
    assert "the limit" in replica.do(RegisterActor("b", most=1)).text
    assert replica.do(RegisterActor("a", most=1)) == NOTHING


# -- tickets and replies


@pytest.mark.parametrize(("step", "lasts"), [(0, 60), (86_400, 55), (-86_400, 60)])
def test_a_step_of_the_clock_costs_a_ticket_at_most_five_seconds(replica, step, lasts):
    replica.move_clock()
    replica.ask(b"1")
    replica.store(handled=1, replies={1: REPLY})
    replica.time += step
    replica.move_clock()
    replica.work_for(lasts - 1)
    replica.ask(b"1")
    assert replica.waiting() == []
    assert replica.actors.receipts.reply(b"1").data == b"42"
    replica.work_for(1)
    assert len(replica.actors.receipts.replies) == len(replica.actors.receipts.plain) == 0
    replica.ask(b"1")
    assert replica.waiting() == [b"1"]


def test_the_ticket_of_a_waiting_message_never_expires(replica):
    replica.ask(b"1")
    replica.work_for(120)
    replica.ask(b"1")
    assert replica.waiting() == [b"1"]


def test_the_budget_drops_the_oldest_replies_and_keeps_their_tickets(replica):
    tickets = b"1", b"2", b"3", b"4"
    receipts = replica.actors.receipts
    replica.ask(*tickets)
    replica.store(handled=4, replies=dict.fromkeys(range(1, 5), REPLY), reply_bytes=2 * size_of(REPLY) - 1)
    assert [ticket for ticket in tickets if receipts.reply(ticket)] == [b"3", b"4"]
    replica.ask(*tickets)
    assert replica.waiting() == []
    replica.work_for(60)
    assert (receipts.counters.size, len(receipts.tickets)) == (0, 0)


# -- operators


def test_the_state_of_a_running_actor_is_not_replaced(replica):
    replica.store(state=b"1")
    assert "runs on 'n1'" in replica.do(ReplaceState("a", b"2")).text
    assert replica.actors.state_of("a") == b"1"


@pytest.mark.parametrize("condition", ["failed", "stopped"])
def test_the_state_of_an_actor_that_gave_up_is_replaced(replica, condition):
    replica.ask(b"m")
    replica.store(state=b"1", condition=condition)
    assert isinstance(replica.do(ReplaceState("a", b"2")), Done)
    assert (replica.actors.state_of("a"), replica.waiting()) == (b"2", [b"m"])


def test_a_starting_instance_does_not_overwrite_a_replaced_state(replica):
    replica.store(state=b"0")
    replica.end_turn()
    replica.take_turn()
    first = replica.checkpoint(state=b"1")
    assert isinstance(replica.do(ReplaceState("a", b"2")), Done)
    assert isinstance(replica.do(first), Taken)
    assert replica.actors.state_of("a") == b"2"


def test_an_actor_that_a_process_has_is_not_deleted(replica):
    assert "a process on 'n1'" in replica.do(DeleteActor("a")).text
    assert "a" in replica.actors


@pytest.mark.parametrize("has_run", [True, False])
def test_a_deletion_takes_steps_and_answers_each_caller(replica, has_run):
    tickets = b"1", b"2", b"3", b"4", b"5"
    if has_run:
        replica.store(state=b"1")
    replica.ask(*tickets)
    replica.end_turn()
    step = DeleteActor("a", step_bytes=size_of(Mail(b"1")) + 1)
    assert [replica.do(step), replica.do(step)] == [Counted(3), Counted(1)]
    assert isinstance(replica.do(step), Done)
    assert "a" not in replica.actors
    error = Output("error", "", b"an operator has deleted the actor before it handled the message")
    assert [replica.actors.receipts.reply(ticket) for ticket in tickets] == [error] * 5


@pytest.mark.parametrize("oldest", [True, False])
def test_an_actor_begins_anew_after_its_deletion(replica, oldest):
    replica.ask(b"old")
    replica.store(state=b"1", positions={"orders": 7}, outputs=[RECORD])
    late = replica.checkpoint(state=b"2")
    replica.end_turn()
    replica.do(DeleteActor("a"))
    assert isinstance(replica.do(late), Taken)
    replica.do(RegisterActor("a", oldest))
    assert replica.actors["a"].since == (0 if oldest else replica.actors.entry)
    assert (replica.state.maps.entry(PREFIX + "a", NEXT + "orders") is None) == oldest
    replica.take_turn()
    assert isinstance(replica.do(late), Taken)
    replica.ask(b"new")
    assert (replica.actors.state_of("a"), replica.waiting()) == (None, [b"new"])
    assert [row.output for row in replica.actors.outbox] == [RECORD]  # it was committed


def test_a_function_moves_the_positions_only_until_the_actor_has_state(replica):
    assert isinstance(replica.do(MovePositions(PREFIX + "a", replica.token, {"orders": 3})), Done)
    replica.store(state=b"1")
    assert isinstance(replica.do(MovePositions(PREFIX + "a", replica.token, {"orders": 9})), Taken)
    assert replica.state.maps.entry(PREFIX + "a", NEXT + "orders").value == b"3"


# -- invalid commands


@pytest.mark.parametrize(
    "fields",
    [
        {"handled": 2},
        {"handled": -1},
        {"state": bytes(2 * MAX_DATA + 1)},
        {"condition": "asleep"},
        {"letters": STATE_TOPIC},
        {"replies": {1: RECORD}},
        {"outputs": [RECORD, REPLY]},
        {"outputs": [RECORD._replace(target=STATE_TOPIC)]},
        {"outputs": [RECORD._replace(target="")]},
        {"outputs": [RECORD._replace(message_id="")]},
        {"outputs": [Output("tell", "nobody", b"", {str(n): "" for n in range(128)})]},  # no room for the headers of a dead letter
    ],
)
def test_an_invalid_checkpoint_stores_nothing(replica, fields):
    replica.ask(b"1")
    before = list(replica.state.actor_snapshots.rows())
    result = replica.store(**{"state": b"1", "handled": 1, "positions": {"orders": 2}} | fields)
    replica.reload_commit()
    assert list(replica.actors.outbox) == []
    assert isinstance(result, Refused)
    assert list(replica.state.actor_snapshots.rows()) == before
    assert replica.state.items(PREFIX + "a") == []


def test_a_state_over_the_limit_needs_format_11():
    state = bytes(MAX_DATA + 1)
    named = Checkpoint("a", 1, 1, state, 0, {}, {}, [], "letters")
    keyed = KeyCommits("a", "lock", 1, 1, [KeyCommit("ada", 1, 1, 0, state, {}, [])], "letters")
    for op, command in {"checkpoint": named, "key_steps": keyed}.items():
        data = encode_for_actor(command)
        assert decode(op, data) == command
        with pytest.raises(InvalidRequest, match="it has the format 6"):
            decode(op, data[:1] + b"\x06" + data[2:])


def test_a_checkpoint_without_a_token_is_not_confirmed_as_a_repeat(replica):
    assert isinstance(replica.store(token=0, follows=0, state=b"1"), Taken)


@pytest.mark.parametrize(
    "command",
    [
        RegisterActor(""),
        SendMail("a", [Mail(b"")] * (MAX_MAIL + 1)),
        SendMail("a", [Mail(b""), Mail(bytes(MAX_DATA + 1))]),
        SendMail("a", [Mail(b"", ticket=bytes(17))]),
        SendMail("nobody", [Mail(b"")]),
        SentOutbox(-1, 1, 1),
        ReplaceState("a", "text"),
        ReplaceState("nobody", b"1"),
        DeleteActor("nobody"),
    ],
)
def test_an_invalid_command_changes_nothing(replica, command):
    before = list(replica.state.actor_snapshots.rows())
    assert isinstance(replica.do(command), Refused)
    assert list(replica.state.actor_snapshots.rows()) == before


@pytest.mark.parametrize("op", sorted(ACTOR_OPS))
def test_malformed_data_is_refused_and_a_later_version_needs_an_upgrade(replica, op):
    for data in (b"", b"\xc1", msgspec.msgpack.encode((VERSIONS[9], b"\x90")), msgspec.msgpack.encode((VERSIONS[9] - 1, b""))):
        assert "not a command" in replica.apply(op, data).text
    with pytest.raises(UnknownCommand):
        replica.apply(op, msgspec.msgpack.encode((VERSIONS[NEWEST_FORMAT] + 1, b"")))


# -- formats 9 to 11


def test_a_log_before_format_8_refuses_actors(replica):
    replica.state = SharedState()
    assert "needs format 8" in replica.do(RegisterActor("a")).text
    assert replica.state.format == 5


def test_a_snapshot_has_no_rows_of_actors_before_the_first_one(replica):
    replica.state = SharedState()
    replica.do(SetLimits())
    replica.reload_snapshot()
    assert replica.state.format == 8


def test_a_pause_outlasts_turns_until_the_state_is_replaced(replica):
    retry = StoredRetry("", 1, 2, 30_000)
    replica.store(retry=retry, state=b"1")
    end = replica.time + 30
    replica.time += 10
    replica.end_turn()
    replica.reload_commit()
    replica.take_turn()
    replica.store(retry=retry)
    assert (replica.actors["a"].retry, replica.actors["a"].retry_at) == (retry, end)
    replica.store(retry=retry._replace(failures=3))
    assert replica.actors["a"].retry_at == end + 10
    replica.end_turn()
    replica.do(ReplaceState("a", b"2"))
    assert (replica.actors["a"].retry, replica.actors["a"].retry_at) == (None, 0)


def test_only_a_class_that_needs_a_first_state_gets_one(replica):
    replica.do(BeginFormat11())
    replica.store(condition="failed")
    assert "has no state to replace" in replica.do(ReplaceState("a", b"1")).text
    replica.store(condition="failed", needs_state=True)
    replica.do(ReplaceState("a", b"1"))
    assert replica.actors.state_of("a") == b"1"


# -- snapshots


def busy_replica(message=b"m", state=b"1", reply=REPLY, record=RECORD, form=NEWEST_FORMAT):
    """Return a replica with rows in each table."""
    replica = Replica(form)
    replica.ask(b"1", b"2")
    replica.do(SendMail("a", [Mail(message)]))
    replica.store(handled=1, replies={1: reply}, state=state)
    replica.store(handled=2, replies={2: REPLY}, outputs=[record, Output("tell", "a", b"told")])
    return replica


@pytest.mark.parametrize("reload", [Replica.reload_snapshot, Replica.reload_commit])
@pytest.mark.parametrize("form", [FORMAT_9, NEWEST_FORMAT])
def test_a_loaded_state_continues_like_the_original(reload, form):
    original = busy_replica(form=form)
    loaded = busy_replica(form=form)
    reload(loaded)
    assert (loaded.state.format, loaded.state.digest()) == (form, original.state.digest())
    for replica in (original, loaded):
        replica.ask(b"1", b"2")
        replica.do(SentOutbox(3, 1, 1))
        assert (replica.actors.state_of("a"), replica.waiting()) == (b"1", [b"m", b"told"])
        assert [replica.actors.receipts.reply(ticket).data for ticket in (b"1", b"2")] == [b"42", b"42"]
        replica.work_for(60)
    assert loaded.state.digest() == original.state.digest()


@pytest.mark.parametrize("reload", [Replica.reload_snapshot, Replica.reload_commit])
@pytest.mark.parametrize("form", BEGIN_FORMAT)
def test_a_loaded_state_keeps_its_format(reload, form):
    replica = busy_replica(form=FORMAT_9)
    replica.do(BEGIN_FORMAT[form]())
    digest = replica.state.digest()
    reload(replica)
    assert (replica.state.format, replica.state.digest()) == (form, digest)


def test_later_commands_do_not_change_a_snapshot():
    replica = busy_replica()
    digest = replica.state.digest()
    chunks = replica.state.snapshot()
    replica.store(handled=3, state=b"2")
    replica.do(SentOutbox(3, 1, 1))
    assert SharedState.restored(chunks).digest() == digest


@pytest.mark.parametrize(
    "other", [{"message": b"n"}, {"state": b"2"}, {"reply": REPLY._replace(data=b"43")}, {"record": RECORD._replace(data=b"2")}]
)
def test_the_digest_covers_the_content_of_each_table(other):
    assert busy_replica(**other).state.digest() != busy_replica().state.digest()

"""Each request, query and cache operation has a role that somebody has chosen.

If a test here fails after you have added one, decide who may use it. The role `read` must learn no secret, not even from a name.
`tests/features/security/test_access.py` does the same for HTTP routes and gRPC methods.
"""

import pytest

from coterie.actors.errors import AccessDenied, InvalidRequest
from coterie.actors.messages import Request
from coterie.actors.runtime import LightFuture
from coterie.mesh.cache import commands as cache_commands
from coterie.mesh.cache import messages as cache_messages
from coterie.node import supervisor
from coterie.node.process import client_roles
from coterie.node.process.client_guard import Guard
from coterie.proto.packing import pack
from coterie.state import commands, core, queries
from coterie.state.messages import StateRead
from coterie.transport.tokens import Role

LOCAL_REQUESTS = (
    "Ending GetAccess GetRaftReport GetReadiness Here ProcessEnded ProcessStarted RegisterHandler Replace Restart StopWatch Subscribe "
    "TakeBackup LargeBatch"  # Only the subclasses of `LargeBatch` are sent.
)
COMMANDS_OF_NODES = (
    "advance_tasks begin_term expire expire_leases expire_lock expire_many expire_stored number_letters requeue_letter sent_outbox set_limits set_task_policy "
    "expire_rows fire_timers recall_keys review_actors skip_missed_runs skip_revisions skip_to upgrade_tasks "
    "change_letters retry_actor skip_message pause_actor correct_state import_keys erase_traces erase_mentions stage_rows erase_rows accept_path "
    "keep_letter discard_import fire_waits trim_rows"
)


def descendants(kind):
    for child in kind.__subclasses__():
        if child.__module__.startswith("coterie."):
            yield child
            yield from descendants(child)


def test_each_request_has_a_role_or_stays_on_the_machine():
    existing = {kind.__name__ for kind in (*descendants(Request), *supervisor._REQUESTS)}
    decided = {kind.__name__ for kind in (*client_roles.REQUESTS, *client_roles.WATCHES)}
    assert existing - decided == set(LOCAL_REQUESTS.split())


def test_each_query_and_command_of_the_shared_state_has_a_role():
    assert set(client_roles.QUERIES) == {*queries.QUERIES, *core.TABLE_READS}
    assert set(commands.OPS) - client_roles.COMMANDS == set(COMMANDS_OF_NODES.split())


def test_each_read_of_the_cache_has_a_role():
    assert set(client_roles.CACHE_READS) == set(cache_messages.READS)
    assert set(client_roles.PIPELINE_READS) == {name for name, rule in cache_commands._RULES.items() if not rule.changes}


@pytest.mark.parametrize(
    ("table", "entry", "message"),
    [
        ("REQUESTS", StateRead, StateRead("age", pack(()))),
        ("QUERIES", "age", StateRead("age", pack(()))),
        ("CACHE_READS", cache_messages.GET, cache_messages.CacheRead(pack([[cache_messages.GET, "c", [b"k"]]]))),
        (
            "PIPELINE_READS",
            "GET",
            cache_messages.CacheRead(pack([cache_commands.operation_of("c", [cache_commands.Command("GET", b"k")])])),
        ),
    ],
)
def test_a_reader_is_refused_whatever_has_no_role(monkeypatch, table, entry, message):
    guard = Guard("127.0.0.1:5", None, set(), lambda *_: None)
    guard.role = Role.READ
    assert guard.admit(message, LightFuture())[0] is message
    monkeypatch.delitem(getattr(client_roles, table), entry)
    with pytest.raises((AccessDenied, InvalidRequest)):
        guard.admit(message, LightFuture())

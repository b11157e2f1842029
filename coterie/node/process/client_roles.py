"""The lowest role for each thing that a client can ask of a node.

The tables allow, and never forbid: the role `read` gets nothing that is missing here. Before you give it a listing, consider that the
names of keys may be secrets, such as the ids of sessions. `tests/unit/node/process/test_roles.py` fails while an entry is missing.
"""

from __future__ import annotations

from typing import Final

from coterie.actors import messages
from coterie.actors.errors import InvalidRequest
from coterie.actors.messages.requests import Operate
from coterie.actors.replication.publish_run import PublishRun
from coterie.mesh.broadcasts import messages as live
from coterie.mesh.cache import messages as cache
from coterie.mesh.cache.commands import commands_of
from coterie.node.ipc.messages import Attach, ClientHello, CloseWatch, OfferHandler, OpenWatch, StartTracing
from coterie.node.ipc.telemetry import Losses
from coterie.proto.errors import WireError
from coterie.state.commands import OPS
from coterie.state.declarations import DECLARED
from coterie.state.messages import STATE_COMMANDS, FetchMessages, GetDeliveryRules, StateRead, WatchMap, WatchOwned
from coterie.transport.tokens import Role

REQUESTS: Final[dict[type, Role]] = {
    **dict.fromkeys((messages.Status, messages.GetFailure, messages.GetAddresses, messages.Read), Role.READ),
    **dict.fromkeys((ClientHello, Attach, CloseWatch, Losses, StartTracing), Role.READ),
    **dict.fromkeys((StateRead, OpenWatch, cache.CacheRead), Role.READ),  # The content of these requests may need a higher role.
    **dict.fromkeys((messages.Publish, PublishRun, messages.PublishMany, messages.Apply, messages.Write), Role.OPERATE),
    **dict.fromkeys((*STATE_COMMANDS, cache.CacheChange), Role.OPERATE),
    **dict.fromkeys((OfferHandler, FetchMessages, GetDeliveryRules, messages.DeadLetters, messages.Requeue, Operate), Role.OPERATE),
    **dict.fromkeys((live.Listen, live.StopListening, live.LiveDropped), Role.READ),
    **dict.fromkeys((live.Broadcast, live.SendToOne, live.DiscardKept), Role.OPERATE),
    **dict.fromkeys((messages.Join, messages.Leave, messages.TransferLeadership, messages.SetRetention, messages.DeleteTopics), Role.ADMIN),
}
WATCHES: Final[dict[type, Role]] = {WatchMap: Role.READ, WatchOwned: Role.OPERATE}
QUERIES: Final[dict[str, Role]] = {
    **dict.fromkeys(("get", "items", "keys", "maps", "lock", "task_counts", "age", "progress", "format"), Role.READ),
    "locks": Role.OPERATE,  # The name of a cache's lock contains the cache key.
    **dict.fromkeys(("held", "held_many"), Role.OPERATE),  # These queries renew leases.
    # These return arguments, results, states or error texts.
    **dict.fromkeys(("jobs", "task", "await_task", "shown_task", "tasks", "offered", "peek", "peek_more"), Role.OPERATE),
    **dict.fromkeys(
        (
            "stored",
            "parts",
            "groups",
            "actor",
            "mail",
            "outcomes",
            "answers",
            "journal",
            "journal_page",
            "journal_path",
            "adopted_journal",
            "unnumbered",
        ),
        Role.OPERATE,
    ),
    **dict.fromkeys(("grants", "key", "key_details", "key_page", "orders", "open_letters", "latest_letters", "letter_fates"), Role.OPERATE),
    **dict.fromkeys(("pending_work", "pending_timers", "ask_queues", "awaited_keys", "stuck_callees", "contested", "rows"), Role.OPERATE),
    "news": Role.OPERATE,
    "labelled_keys": Role.OPERATE,
    "history": Role.OPERATE,
    "open_calls": Role.OPERATE,
    "stuck_groups": Role.OPERATE,
    "method_totals": Role.OPERATE,
    "departures": Role.OPERATE,
    "patches": Role.OPERATE,
    "resting_callees": Role.OPERATE,
    **dict.fromkeys(("open_waits", "waits_of_message", "cause_of_wait"), Role.OPERATE),
}
# A client may send these commands. Only nodes may send the others.
COMMANDS: Final = frozenset(op for op, kind in OPS.items() if DECLARED[kind].role is Role.OPERATE)
# A reader must know the key. Every change of the cache is a `CacheChange`.
CACHE_READS: Final[dict[int, Role]] = {cache.GET: Role.READ, cache.QUERY: Role.READ, cache.SCAN: Role.OPERATE}
PIPELINE_READS: Final[dict[str, Role]] = dict.fromkeys(("TTL", "GET", "HMGET", "HGETALL", "HLEN", "HSTRLEN", "STRLEN", "TYPE"), Role.READ)


def needed_role(request: object, role: Role) -> Role:
    """Return the role that a client with `role` must reach to send one of `REQUESTS`.

    Raises:
        InvalidRequest: No role may send this query.
    """
    if isinstance(request, StateRead):
        if request.op not in QUERIES:
            raise InvalidRequest(f"op={request.op!r:.80}: the shared state has no such query; use {', '.join(QUERIES)}")
        return QUERIES[request.op]
    if isinstance(request, OpenWatch):
        return WATCHES.get(request.request.__class__, Role.NODE)
    # Higher roles may use the whole cache, so their requests need no decoding.
    if isinstance(request, cache.CacheRead) and role < Role.OPERATE:
        return _for_cache(request.data)
    return REQUESTS[request.__class__]


def _for_cache(data: bytes) -> Role:
    try:
        operation, _ = cache.decode_request(data, changes=False)
        pipeline = commands_of(operation) if operation.kind == cache.QUERY else []
    except WireError, TypeError:  # A leader of a later version might understand the request, so it needs the higher role.
        return Role.OPERATE
    of_commands = [PIPELINE_READS.get(command.name, Role.OPERATE) for command in pipeline]
    return max([CACHE_READS.get(operation.kind, Role.OPERATE), *of_commands])

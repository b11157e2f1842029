"""Count the features that occurred in a campaign.

A feature that never occurred was not tested.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from coterie.actors.raft.ready import (
    BecameLeader,
    ConfigurationChanged,
    DoubtSettled,
    ElectionStarted,
    Event,
    LostLeadership,
    TransferFailed,
)

ENOUGH: Final = 1000  # number of seeds after which each feature must have occurred

COMMON: Final = {
    "elections": (
        "pre-vote rounds",
        "pre-votes given",
        "pre-votes refused",
        "elections",
        "votes given",
        "votes refused",
        "leaderships",
        "leaderships lost",
        "transfers begun",
        "transfers failed",
        "leaderships transferred",
        "late requests to take over",
        "take-overs",
        "connections closed on pre-votes",
    ),
    "quorum": (
        "voters added",
        "voters added back",
        "voters demoted",
        "voters removed",
        "leaders removed",
        "learners added",
        "learners promoted",
        "learners removed",
        "configurations cut off",
        "servers emptied",
        "servers rolled back",
        "disks lost",
        "logs damaged",
        "damaged logs recovered",
    ),
    "snapshots": (
        "logs compacted",
        "snapshots sent",
        "snapshots lost on their way",
        "snapshots installed",
        "crashes between the halves of an installation",
        "installations finished after a crash",
    ),
    "machines": (
        "crashes",
        "restarts within a lease",
        "unsynced writes lost",
        "unreported writes completed",
        "pauses",
        "disks slow",
        "disks stalled",
        "clocks with drift",
        "wall clocks set",
    ),
    "network": ("partitions", "one-way cuts", "connections reset", "servers shut out", "requests duplicated", "requests late"),
}
CLIENTS: Final = {
    "raft": (
        "proposals acknowledged",
        "proposals abandoned",
        *(f"reads by {how}, {role}" for how in ("index", "lease") for role in ("leader", "follower", "learner")),
        "reads refused",
        "commands of a session proposed again",
        "commands of a session repeated",
        "histories linearizable",
        "operations in histories",
    ),
    "publish": (
        "proposals acknowledged",
        "proposals abandoned",
        "records published again",
        "duplicates found",
        "formats switched",
        "writes run by a handler",
        "writes that went to the next leader",
        "delivered by all",
        "not delivered by all in time",
        "queries of acknowledgements",
    ),
}
STATE: Final = {
    "cluster": ("leaderships", "partitions", "one-way cuts", "nodes cut off", "forwards lost", "forwards late", "restores", "recoveries"),
    "nodes": (
        "crashes",
        "pauses",
        "machines suspended",
        "clocks with drift",
        "states lagging",
        "disks full",
        "snapshots installed",
        "snapshots of the state loaded",
    ),
    "processes": (
        "processes paused",
        "processes killed",
        "processes attached late",
        "processes died absent, with proof",
        "processes died absent, without proof",
    ),
    "lasting faults": ("crash loops", "disks full for long", "nodes down for long", "series of elections"),
    "commands": (
        "commands repeated",
        "commands sent again to the next node",
        "commands refused below the reserve",
        "acquisitions refused on a full disk",
    ),
    "leases": (
        "locks taken",
        "waits for a lock given up",
        "locks broken",
        "runs begun",
        "renewals",
        "checks passed",
        "checks failed",
        "items lost",
        "items released by the leader",
        "items released by their node",
        "grants after a restore",
    ),
    "tasks": (
        "tasks enqueued",
        "delayed tasks became due",
        "attempts begun",
        "tasks retried",
        "tasks succeeded",
        "tasks failed",
        "tasks cancelled",
        "hung attempts ended by their node",
        "workers stopped",
    ),
    "tables": ("commits", "commits failed", "crashes during a commit", "uncommitted changes lost", "tables loaded", "snapshots with rows"),
    "maps and stores": ("keys expired", "entries of stores expired", "ages of stale views checked"),
}

MOVING: Final = {"clients": ("clients moved", "holders moved", "watches resumed", "items released by the leader")}

TASKS: Final = {
    "outcomes": (
        "tasks succeeded",
        "tasks failed",
        "tasks cancelled",
        "tasks expired",
        "assigned tasks expired",
        "tasks retried",
        "ended tasks evicted",
    ),
    "functions": (
        "functions that obeyed RunLost",
        "processes killed by a task",
        "deaths counted",
        "head starts",
        "head starts that ran out",
        "tasks failed by their deaths",
        "processes frozen by a task",
        "frozen processes abandoned",
        "retries beside an overdue thread",
    ),
    "deploys": (
        "workers stopped",
        "failures by the signal to stop",
        "functions cut off",
        "stops with a full disk",
        "stops below the reserve",
        "tasks not decoded",
    ),
    "surroundings": ("runs with one worker", "clocks stepped", "clients moved", "commits", "tables loaded"),
    "slots": (
        "tasks overtaken by a priority",
        "shared limits reached",
        "tasks started with a rate",
        "parents waiting",
        "reserved tasks called",
        "reserved tasks handed back",
        "slow tasks among tiny ones",
        "tasks that follow in a lane",
        "tasks reserved in a share",
        "packed records of enqueue",
        "packed records of end_attempt",
    ),
}

# By world. A node refuses to start when its state machine is ahead of an older log, which is usual in the publish world.
FOUNDING: Final = {
    "DNS and gossip": ("partial answers", "failed lookups", "late messages"),
    "faults": (
        "crashes",
        "moves",
        "swaps",
        "replacements",
        "partitions",
        "restarts of all",
        "founders cut off at once",
        "clusters lost but for a witness",
    ),
    "outcomes": (
        "foundings during faults",
        "foundings after faults",
        "foundings by a part of the replicas",
        "proposals given up",
        "waits for a lost founder",
    ),
}
JOINING: Final = {
    "quorum": ("learners added", "learners promoted", "servers removed", "voters ready", "spares ready", "leaderships"),
    "platform": ("replicas replaced", "clusters grown", "outages", "restarts", "newcomers lost", "newcomers throttled"),
    "steps": tuple(f"faults when {step}" for step in ("started", "added", "alone with the healthy voters", "promoted")),
}
RARE: Final = {
    "publish": frozenset({"servers rolled back"}),
    "founding": frozenset({"waits for a lost founder"}),
    "asks": frozenset({"circles that spare a start"}),
}


CACHE: Final = {
    "leaders": ("elections", "transfers", "parts handed over", "handovers broken off", "proofs that arrive after the term"),
    "faults": ("pauses", "partitions", "crashes", "streams broken off", "calls interrupted", "answers after their call"),
    "restarts": (
        "caches saved",
        "caches loaded",
        "caches refused or cut short",
        "crashes while saving",
        "crashes while loading",
        "clocks set back",
    ),
    "calls": ("hits", "evictions", "calls refused for old nodes", *(f"calls with the outcome {name}" for name in ("ok", "no", "unknown"))),
}
KEYS = {
    "grants": ("grants", "grants recalled", "grants ended by an operator", "suspects run"),
    "lines": ("keys that pass the other kind",),
    "steps": tuple(f"steps that end with {ending}" for ending in ("nothing", "done", "delete", "retry", "decline", "park")),
    "calls": ("messages handled", "calls failed", "keys deleted", "tells delivered", "dead letters", "messages that all have declined"),
    "timers": (
        *(f"{kind} of {owner}" for kind in ("timers", "ticks") for owner in ("keys", "the named actor")),
        "due timers that never arrived",
        "periodic timers set again",
    ),
    "callers": ("replies", "errors as replies", "unknown outcomes"),
    "faults": ("processes killed", "processes paused", "nodes cut off", "locks broken", "leaderships lost", "forwards late"),
    "storage": ("commits", "crashes during a commit", "tables loaded", "snapshots with rows"),
}
ASKS = {
    "asks": (
        "asks of keys",
        "asks of named actors",
        "asks at once",
        "asks timed out",
        "asks cancelled",
        "ids of several callers",
        "messages that end while they wait",
    ),
    "outcomes": (
        "replies",
        "replies behind a publish",
        "errors as replies",
        "wrong addresses",
        "deadlocks after sending",
    ),
    "starts": ("asks in on_start", "circles that spare a start"),
    "repeats": (
        "calls failed",
        "asks made again",
        "outcomes given again",
        "changed arguments",
        "callees run again",
        "waits that a new turn continues",
    ),
    "circles": ("circles of one", "circles of two", "longer circles", "circles of one chain", "circles of unrelated messages"),
    "slots": ("offers only to awaited keys",),
    "faults": ("stops", "processes killed", "processes paused", "nodes cut off", "locks broken", "leaderships lost"),
    "storage": ("commits", "crashes during a commit", "tables loaded", "snapshots with open asks"),
}
STEPS = {
    "messages": tuple(f"messages from {source}" for source in ("tells", "asks", "topics", "timers", "actors")),
    "calls": ("calls in threads", "gathers", "task groups", "calls failed", "refunds"),
    "repeats": ("outcomes given again", "timers replaced during their call"),
    "steps": (
        "steps in threads",
        "steps in coroutines",
        "steps failed",
        "steps run again",
        "steps postponed",
        "steps after a change of their input",
        "steps that end during a stop",
    ),
    "letters": (
        "dead letters",
        "letters after unexpected errors",
        "letters that fail again",
        "letters of callees",
        "bulk requeues beside letters of asks",
        *(f"requeues of {fate} letters" for fate in ("open", "dismissed", "requeued")),
    ),
    "repairs": ("skipped messages", "skipped asks", "pauses of actors", "retries in place"),
    "callees": ("callees run again", "callees of callees run again"),
    "faults": ("stops", "processes killed", "processes paused", "locks broken", "leaderships lost"),
    "storage": ("commits", "tables loaded", "snapshots with journals or letters"),
}
ORDERS = {
    "orders": tuple(f"orders from {source}" for source in ("tells", "asks", "ticks")),
    "actors": ("calls of keys", "calls of named actors", "calls in threads", "calls in coroutines"),
    "ends": tuple(f"orders {fate}" for fate in ("paid", "declined", "sold out", "regretted", "circular", "invalid", "broken", "bloated")),
    "failures": (
        "steps failed before their effect",
        "steps failed after their effect",
        "steps in finally after a failure",
        "callees failed at once",
        "callees failed after their effect",
        "calls timed out",
        "processes killed by a call",
        "begun messages without their method",
    ),
    "deliberate errors": ("dead letters", "callees' errors caught", "callees' errors passed on", "errors without their class"),
    "unstorable": ("states refused", "replies refused", "results refused", "messages parked", "parked messages retried"),
    "callers": ("ids repeated after a timeout", "replies after a retry", "payments that the bank has recognized"),
    "faults": ("stops", "processes killed", "processes paused", "locks broken", "leaderships lost"),
}
FAILURES = ("GaveUp", "CallCancelled", "Refused", "DeadlineExceeded", "TimeoutError")
REFUNDS = {
    "orders": (*ORDERS["orders"], "orders shipped", "orders refunded"),
    "actors": ORDERS["actors"],
    "refunds": tuple(f"refunds after {error}" for error in FAILURES),
    "replays": tuple(f"replays of {error}" for error in FAILURES),
    "services": ("lost answers of ship", "lost answers of refund", "successes after an undo", "parcels beyond recall"),
    "endings": ("letters of asks", "steps postponed"),
    "giving up": ("steps given up", "asks given up", "long pauses in an outage", "steps out of attempts", "pauses outside the process"),
    "deploys": ("attempts of the bad version", "changed paths", "old sides of the patch", "new sides of the patch"),
    "answers": tuple(f"cancels {outcome}" for outcome in ("removed", "requested", "too_late", "unknown")),
    "cancels": (
        *(f"cancels at {point}" for point in ("charge", "guard", "ship")),
        "cancels during an undo",
        "callers of removed messages",
        "half-done cancels reported",
    ),
    "faults": (*ORDERS["faults"], "calls timed out", "processes killed by a call"),
}
ADOPTION = {
    "journals": ("journals with finish", "journals without options", "messages that wait for format 15"),
    "adoptions": ("adoptions by keys", "adoptions by named actors", "adoptions beside earlier workers"),
    "orders": (*REFUNDS["orders"], "orders stopped and skipped"),
    "replays": REFUNDS["replays"],
    "faults": ORDERS["faults"],
}
WAITS = {
    "actors": ("calls of keys", "calls of named actors", "calls in threads", "calls in coroutines", "messages ended"),
    "waits": ("sleeps", "values", "timeouts", "values after a timeout", "races", "gathers", "waits begun again"),
    "leaving": ("calls that left", "calls that stayed", "callers that left", "outcomes while leaving", "asks timed out"),
    "signals": ("early signals", "double signals", "unfit signals", "late signals", "values dropped", "values replaced"),
    "answers": ("signals stored", "signals conflict", "signals too_late", "signals unknown", "signals of actors", "cancels of actors"),
    "cancels": ("messages removed", "calls cancelled", "cancels refused", "cancels after allow_cancel"),
    "long calls": ("further values", "values shown", "tries that hang"),
    "tasks": (
        *(f"tries {event}" for event in ("enqueued", "succeeded", "failed", "cancelled", "that succeed after a request to stop")),
        *(f"tasks ended by {error}" for error in ("GaveUp", "CallCancelled")),
    ),
    "faults": (*ORDERS["faults"], "nodes cut off", "snapshots with open waits"),
}
ROWS = {
    "rows": ("appends", "puts", "deletes", "clears", "gets", "ranges", "steps of sweeps"),
    "calls": ("calls after changes of their turn", "calls failed", "keys deleted by a call", "keys deleted by an operator"),
    "followers": ("rows followed", "states watched", "cursors resumed", "resets", "reads repeated"),
    "faults": ("takeovers", "nodes stalled", "reads on lagging nodes", "failed reads", "commits repeated"),
    "storage": ("commits to disk", "restarts", "snapshots"),
}
ACTORS = {
    "turns": ("turns begun", "turns lost", "turns handed over", "failed starts", "checkpoints stored", "checkpoints without the turn"),
    "calls": ("messages handled", "records handled", "timers fired", "calls failed", "calls discarded"),
    "outputs": ("records published", "tells delivered", "dead letters", "entries lost before Raft"),
    "callers": ("replies", "errors as replies", "unknown outcomes", "messages refused", "messages repeated"),
    "faults": ("processes killed", "processes paused", "nodes cut off", "locks broken", "leaderships lost", "forwards late"),
    "storage": ("commits", "crashes during a commit", "tables loaded", "snapshots with rows"),
}


def groups(world: str) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Return the features of a world by subject."""
    own = {
        "state": STATE,
        "clients": MOVING,
        "tasks": TASKS,
        "steps": STEPS,
        "orders": ORDERS,
        "refunds": REFUNDS,
        "adoption": ADOPTION,
        "waits": WAITS,
        "rows": ROWS,
        "actors": ACTORS,
        "keys": KEYS,
        "asks": ASKS,
        "founding": FOUNDING,
        "joining": JOINING,
        "cache": CACHE,
    }
    yield from (own.get(world) or {**COMMON, "clients": CLIENTS[world]}).items()


def missing(world: str, seen: Mapping[str, int]) -> list[str]:
    """Return the features that never occurred, except for rare ones."""
    rare = RARE.get(world, frozenset())
    return [feature for _, features in groups(world) for feature in features if not seen.get(feature) and feature not in rare]


def of_event(event: Event) -> str:
    """Return the feature that an event of the core counts for, or ""."""
    match event:
        case ElectionStarted(pre_vote=pre_vote):
            return "pre-vote rounds" if pre_vote else "elections"
        case BecameLeader():
            return "leaderships"
        case LostLeadership():
            return "leaderships lost"
        case DoubtSettled():
            return "damaged logs recovered"
        case TransferFailed():
            return "transfers failed"
        case ConfigurationChanged():
            return "configurations in force"
    return ""

"""The status of a cluster with its parts, and the condition of a node."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

import attrs

from coterie.actors.messages.fields import as_age, as_size, as_text, as_whole
from coterie.proto.status_warnings import NOTICE, Facts, StatusWarning


@attrs.define(frozen=True)
class Retention:
    """Limits on the records that each node keeps of some topics.

    If a limit is None, another matching pattern or the `Config` sets it.

    Attributes:
        pattern: The names of the topics, with the wildcards `*`, `?` and `[…]` of a shell.
        records: Number of records per topic, at least 1.
        size: Bytes of records per topic, at least 1.
        age: Seconds after which a record is removed. Give it with a unit, such as `"30d"`, or as a `timedelta`. 0: no limit.
    """

    pattern: str = attrs.field(converter=as_text)
    records: int | None = attrs.field(default=None, converter=as_whole)
    size: int | None = attrs.field(default=None, converter=as_size)
    age: float | None = attrs.field(default=None, converter=as_age)


@attrs.define(frozen=True)
class MemberStatus:
    """A member in the status.

    Attributes:
        state: alive, suspect, failed, left, or unknown (in the quorum, but never seen in gossip).
        suffrage: voter, learner or none.
        addr: Gossip address.
        meta: Gossip metadata.
        raft_addr: Raft address in the quorum.
        match_index: Index of the last log entry that the member has confirmed to the leader. None if unknown.
        last_contact: Seconds since the member last answered the leader. None if unknown.
    """

    id: str
    addr: str
    meta: dict[str, str]
    state: str = "alive"
    suffrage: str = "none"
    raft_addr: str = ""
    match_index: int | None = None
    last_contact: float | None = None


@attrs.define(frozen=True)
class TopicStatus:
    """A topic in the status.

    Attributes:
        seq: Sequence number of the last record.
        delivered: Sequence number of the last record that this node's handler has handled. Without a main handler, it is the last
            record that all of the node's functions for topics have handled.
        retained_from: Sequence number of the oldest record in the buffer.
        acked: {node id: sequence number of the last record that the node has acknowledged}. Only the leader knows these numbers.
        size: Bytes of records in the buffer.
        retention: The limits that apply to the topic on this node.
    """

    topic: str
    seq: int
    delivered: int
    retained_from: int = 1
    acked: dict[str, int] = attrs.field(factory=dict)
    size: int = 0
    retention: Retention | None = None


@attrs.define(frozen=True)
class RosterMember:
    """A member in the roster, which lists the members for go-cluster's nodes.

    The roster is stored in the Raft log.

    Attributes:
        meta: Gossip metadata. None if a Go node wrote none.
    """

    id: str
    addr: str
    meta: dict[str, str] | None = attrs.field(factory=dict)


@attrs.define(frozen=True)
class Failing:
    """A record that the handler of `node` fails to handle.

    Later records of its topic wait on that node.

    Attributes:
        attempts: How often the handler has failed to handle the record.
        error: The latest exception of the handler.
        waiting: Why the dead letter for the record is not published yet. "" if the handler will get the record again.
        seconds: How long the topic has waited, since the handler first failed on the record.
    """

    node: str
    topic: str
    seq: int
    attempts: int
    error: str
    waiting: str = ""
    seconds: float = 0.0


@attrs.define(frozen=True)
class Durations:
    """Durations of an operation since the node started.

    For the mean over an interval, compare the values at its start and its end.

    Attributes:
        count: Number of operations.
        seconds: The sum of their durations.
    """

    count: int = 0
    seconds: float = 0.0


@attrs.define(frozen=True)
class JobRun:
    """A run of a job in the status. Times are in seconds since the epoch.

    Attributes:
        due: When the run was due.
        attempt: 2 if it was repeated.
        ended: None while it runs.
        outcome: `running`, `succeeded`, `failed`, or `skipped` because an earlier run had not ended. If the process has ended:
            `interrupted` if another one will repeat the run, else `stopped` or `abandoned`.
            By an operator: `requested` until a process has the run, or `cancelled`.
        text: The exception of a failed run.
        pid: The id of its process on the host of `node`. None while it is requested.
        cancelled: An operator has asked its function to stop.
    """

    due: float
    attempt: int
    node: str
    started: float
    ended: float | None
    outcome: str
    text: str = ""
    pid: int | None = None
    cancelled: bool = False


@attrs.define(frozen=True)
class JobStatus:
    """A job in the status. Times are in seconds since the epoch.

    Attributes:
        schedule: Such as `every 1h`. It remains after the last process that registered the job has ended.
        processes: Number of processes that run the job when it is due.
        next: The next due time. None if no process registers the job, or if it is paused or always runs.
        last_success: When the last successful run ended.
        last_outcome: The outcome of the latest run. "" if there was none.
        runs: The latest runs, the latest first.
        others: {another schedule that a process has registered earlier: that process's node}.
        failures: Runs that have failed or were abandoned since the last success.
        overdue: The current run takes unusually long, and may hang.
        outcomes: {outcome: number of finished runs}.
    """

    name: str
    schedule: str = ""
    processes: int = 0
    next: float | None = None
    last_success: float | None = None
    last_outcome: str = ""
    runs: tuple[JobRun, ...] = ()
    others: dict[str, str] = attrs.field(factory=dict)
    paused: bool = False
    failures: int = 0
    overdue: bool = False
    outcomes: dict[str, int] = attrs.field(factory=dict)


@attrs.define(frozen=True)
class TaskQueueStatus:
    """The tasks of one function in the status.

    Attributes:
        waiting: Tasks that are due, and wait for a slot or for an earlier task of their key.
        delayed: Tasks that are not due yet, including those that wait for a retry.
        failed: Tasks that have failed for good, until somebody retries or deletes them.
        oldest: Seconds for which the oldest waiting task has been due. None if none waits.
        workers: Number of processes that run this task.
        slots: How many of these tasks can run at a time, by `concurrency` and `limit`. A process offers over 256 only as needed.
        succeeded, dropped: Since the first task: those that succeeded, and failed ones that were dropped for lack of space.
        queue: The queue to which the function belongs.
        priority: That of the task that starts next.
        expired: Since the first task: those that were cancelled because they did not start in time.
        progress: How far the running tasks are on average, from 0 to 1. None if none has reported a total.
        held: Waiting tasks behind an earlier task of their key.
        overdue, frozen: Calls past their `timeout` that still run: in a thread, and in a process that doesn't answer.
        suspects: Tasks under which a process has died at least twice in a row.
        cut_off: Tasks that stops have cut off repeatedly.
        undecodable: Tasks that a worker has handed back because it can't decode them.
        options, functions: How many different sets of options and different functions the workers have. More than one is a warning.
    """

    name: str
    waiting: int = 0
    delayed: int = 0
    running: int = 0
    failed: int = 0
    oldest: float | None = None
    workers: int = 0
    slots: int = 0
    paused: bool = False
    succeeded: int = 0
    dropped: int = 0
    queue: str = "default"
    priority: int = 0
    expired: int = 0
    progress: float | None = None
    held: int = 0
    overdue: int = 0
    frozen: int = 0
    suspects: int = 0
    cut_off: int = 0
    undecodable: int = 0
    options: int = 0
    functions: int = 0


@attrs.define(frozen=True)
class CacheUsage:
    """One cache in the status, with its number of keys and their bytes."""

    name: str
    keys: int = 0
    used: int = 0


@attrs.define(frozen=True)
class CacheStatus:
    """All caches together, on the node that has answered. Only the leader has keys.

    Attributes:
        used: Bytes of keys, values and bookkeeping.
        limit: The setting `cache_size`.
        hits, misses: Keys that reads have found or not, since this node started.
        evictions, expired: Keys that were removed for lack of space, or by their `ttl`, since this node started.
        caches: The 100 largest caches.
        old_nodes: The nodes that keep the cache off: servers of go-cluster, and nodes of an unsupported version.
        mirror_off: Why this node can't share hits with the processes of its host through memory, or "".
    """

    keys: int = 0
    used: int = 0
    limit: int = 0
    hits: int = 0
    misses: int = 0
    evictions: int = 0
    expired: int = 0
    caches: tuple[CacheUsage, ...] = ()
    old_nodes: tuple[str, ...] = ()
    mirror_off: str = ""


@attrs.define(frozen=True)
class BroadcastStatus:
    """The broadcasts of one node, since it started.

    Attributes:
        listeners: Pairs of a process and a name to which it listens.
        sent, delivered: Messages from the node's processes, and copies for them.
        dropped: Copies that the node or its processes have dropped.
    """

    node: str
    listeners: int = 0
    sent: int = 0
    delivered: int = 0
    dropped: int = 0


@attrs.define(frozen=True)
class StoreStatus:
    """One store in the status.

    Attributes:
        keys, used: The number of its values, and their bytes as the budget counts them.
        budget: The bytes beyond which it drops values. A store without a budget shows the 1 GiB beyond which it refuses them.
        dropped: Values that it has dropped for lack of room, since it was last empty.
        groups, groups_used: The number of its open groups, and their bytes.
    """

    name: str
    keys: int = 0
    used: int = 0
    budget: int = 0
    dropped: int = 0
    groups: int = 0
    groups_used: int = 0


@attrs.define(frozen=True)
class ActorStatus:
    """An actor in the status.

    Attributes:
        kind: "class", "keys" for a class with `each="key"`, or "function" for a function or a running instance with `each="cluster"`.
            A function has only a host and processes. The numbers of a class with keys are about all of its keys together.
        host: The node or client whose process has the turn, or "". A class with keys has none.
        condition: starting, running, retrying (a message fails), hung, failed (it can't start), stopped (it has stopped itself),
            paused, absent (no process has it), blocked (a function, a running instance or too old a process has the turn), or unknown
            (the node has no quorum).
        processes: Number of processes that have the turn or wait for it.
        topics: The pattern of its topics, or "".
        waiting: Messages in its mailbox, and records of its topics that it has not handled. None if that is unknown.
        state_bytes: The size of its stored state. None if it has none.
        last_error: Also that of an `ask`. It stays until the next one.
        last_error_at: Its time, in seconds since the epoch.
        missed: Records that retention has removed before the actor got them.
        gap: Describes the latest of those.
        problems: The codes of its present warnings without "actor_", such as retrying or stuck_keys.
        keys: Keys that have a state, timers or waiting messages. None unless it is a class with keys, like the next two.
        active_keys: Keys that a process is handling now.
        stuck_keys: Keys whose next message keeps failing, or whose state no process can read.
        oldest_wait: Seconds since the oldest message in its mailbox has arrived. None if there is none. With many busy keys, it is
            the oldest in a sample. It counts from the end of the latest sleep or `wait_for` in that mailbox.
        timers: Number of its timers.
        timer_delay: Seconds for which a timer has been due, without having reached its mailbox.
        dead_letters: Its dead letters that nobody has requeued or dismissed.
        waits_for: The names of up to 16 actors whose replies it waits for, the longest wait first.
        oldest_ask: Seconds since it made the oldest of those asks. None if it waits for no actor.
        asking_keys: Keys that wait for another actor. None unless it is a class with keys.
        hung_keys: Keys whose call doesn't end, up to 16 for each process. None likewise.
        unkept_letters: Those of `dead_letters` that only the topic has. Retention may have removed them.
        calls: Calls that have ended so far, including retries.
        failed_calls: Those that have raised, apart from subclasses of `HandlerFailed` in an `ask`.
        rows: The rows of all its keys. None unless it is a class with rows, like the next two.
        row_bytes: Their size, as the budget counts it.
        row_budget: The size from which it refuses tells and new rows from outside.
        open_waits: Its sleeps and waits for signals that have no outcome yet. Their messages count as `waiting`.
    """

    name: str
    kind: str = "class"
    host: str = ""
    condition: str = ""
    processes: int = 0
    topics: str = ""
    waiting: int | None = None
    state_bytes: int | None = None
    last_error: str = ""
    last_error_at: float | None = None
    missed: int = 0
    gap: str = ""
    problems: tuple[str, ...] = ()
    keys: int | None = None
    active_keys: int | None = None
    stuck_keys: int | None = None
    oldest_wait: float | None = None
    timers: int = 0
    timer_delay: float = 0.0
    dead_letters: int = 0
    waits_for: tuple[str, ...] = ()
    oldest_ask: float | None = None
    asking_keys: int | None = None
    hung_keys: int | None = None
    unkept_letters: int = 0
    calls: int = 0
    failed_calls: int = 0
    rows: int | None = None
    row_bytes: int | None = None
    row_budget: int | None = None
    open_waits: int = 0


@attrs.define(frozen=True)
class WarningRecord:
    """A warning or a notice of the status, as data.

    Attributes:
        code: Its kind, such as "no_quorum". Codes stay the same in later versions, but texts may change.
        scope: "cluster", or "work" for the application's actors, tasks, jobs and data. `coterie status --wait` ignores the latter.
        severity: "warning" or "notice".
        text: The text as the role `read` sees it.
        detail: What that text hides, such as the message of an exception. The role `read` gets "".
        reporter: The member that has sent it to the leader, or "".
        stands_for: The number of warnings that were left out for this one, or else 1.
    """

    code: str
    scope: str
    severity: str
    text: str
    detail: str = ""
    reporter: str = ""
    stands_for: int = 1


@attrs.define(frozen=True)
class ArchiveStatus:
    """The archive, as the leader sees it.

    Attributes:
        url: The setting `archive`.
        lineage: The lineage that this cluster writes. "" until the leader has read the archive.
        behind: A restore has all that was acknowledged this many seconds ago. A new leader counts from its election.
        why: What keeps the archive from catching up, or "".
        base_at: When the latest base was taken, in seconds since 1970. None if no base is known.
        other_lineages: Those from before a restore, and those of other clusters. Only a command deletes them.
        encrypted: Whether `archive_key` encrypts the lineage. None until the leader has read the archive, or if it doesn't say.
    """

    url: str
    lineage: str = ""
    behind: float = 0.0
    why: str = ""
    base_at: float | None = None
    other_lineages: tuple[str, ...] = ()
    encrypted: bool | None = None


@attrs.define(frozen=True)
class ClusterStatus:
    """The state of the cluster as the node `answered_by` sees it.

    Attributes:
        healthy: True if there is a leader, a quorum of voters is alive and has free disk space, and no second cluster exists.
        warnings: Other problems, such as a failed voter while the others still form a quorum, or a handler that raises errors.
        seeds: {seed: result of the last attempt to reach it}, for the seeds of the node that received the request.
        failing: Records that handlers fail to handle, on `answered_by` and on the node that received the request.
        dead_letters: {topic: number of dead letters since `answered_by` started}.
        topics: The first 10,000 topics in alphabetical order.
        topics_left_out: Number of topics that are missing in `topics`.
        may_fail: How many more voters may fail before the cluster stops accepting writes. This and `silent` are None if a node of
            go-cluster has answered.
        silent: Voters that do not answer. The leader notices this earlier than gossip, so their `state` may still be alive.
        commits: Time from packing records to their commit. Only the leader measures it.
        syncs: Time of the synced transactions of the Raft log, on the disk of `answered_by`.
        jobs: All jobs, as the node that received the request knows them.
        tasks: The queue of each task, sorted by name.
        notices: Past events that leave nothing to wait for, such as the restart of a killed node. Each stays for 15 minutes.
            The progress of work in the background is a notice too.
        cache: The cache. None if the status is incomplete.
        broadcasts: The nodes that have used broadcasts. Only the leader knows the others, a second late.
        stores: The 100 largest stores, and then the sum of the rest as "(other stores)". None if the status is incomplete.
        actors: All actors, sorted by name. None if the status is incomplete.
        last_checks: {node: when its regular check last found its files intact, in seconds since 1970}, for `answered_by` and the node
            that received the request. A node is missing until its first check has finished.
        warning_records: One record for each of `warnings`, and then for each of `notices`.
        archive: None if the leader has no archive, or has not answered.
        stale_for: None while `answered_by` has a leader and a quorum. Otherwise the figures of actors, tasks, jobs and stores are at
            least this many seconds old.
    """

    healthy: bool
    term: int
    leader_id: str
    leader_addr: str
    members: tuple[MemberStatus, ...]
    warnings: tuple[str, ...] = ()
    answered_by: str = ""
    role: str = ""
    commit_index: int = 0
    applied_index: int = 0
    last_index: int = 0
    topics: tuple[TopicStatus, ...] = ()
    topics_left_out: int = 0
    dropped: dict[str, int] = attrs.field(factory=dict)
    seeds: dict[str, str] = attrs.field(factory=dict)
    roster: tuple[RosterMember, ...] = ()
    failing: tuple[Failing, ...] = ()
    dead_letters: dict[str, int] = attrs.field(factory=dict)
    may_fail: int | None = None
    silent: tuple[str, ...] | None = None
    commits: Durations = attrs.field(factory=Durations)
    syncs: Durations = attrs.field(factory=Durations)
    jobs: tuple[JobStatus, ...] = ()
    tasks: tuple[TaskQueueStatus, ...] = ()
    notices: tuple[str, ...] = ()
    cache: CacheStatus | None = None
    broadcasts: tuple[BroadcastStatus, ...] = ()
    stores: tuple[StoreStatus, ...] | None = None
    actors: tuple[ActorStatus, ...] | None = None
    last_checks: dict[str, float] = attrs.field(factory=dict)
    warning_records: tuple[WarningRecord, ...] = ()
    archive: ArchiveStatus | None = None
    stale_for: float | None = None


def warnings_of(status: ClusterStatus) -> list[StatusWarning]:
    """Return the warnings and the notices of a status."""
    facts = (Facts(*attrs.astuple(record)) for record in status.warning_records)
    return list(map(StatusWarning, (*status.warnings, *status.notices), facts, strict=False))


def with_warnings(status: ClusterStatus, warnings: Iterable[StatusWarning]) -> ClusterStatus:
    """Return the status with these warnings, as plain texts and records."""
    given = [warning for warning in warnings if warning]
    present = [warning for warning in given if warning.facts.severity != NOTICE]
    notices = [warning for warning in given if warning.facts.severity == NOTICE]
    records = tuple(WarningRecord(*warning.facts) for warning in (*present, *notices))
    return attrs.evolve(status, warnings=tuple(map(str, present)), notices=tuple(map(str, notices)), warning_records=records)


NO_LEADER: Final = "no leader is known"  # A node without a leader gives this reason for not being ready.


class Condition(NamedTuple):
    """The state of a node.

    Attributes:
        state: starting, running, stalled (its disk does not answer), waiting (it has not caught up since it started, or needs state
            that its leader cannot send), failed (it has stopped serving and must be restarted) or stopping.
        reason: Why the node is in that state. For a running node, a problem that does not keep it from serving, or "".
    """

    state: str
    reason: str = ""

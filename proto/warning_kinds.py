"""Declares each kind of status warning.

`make reference` lists them in docs/reference/warnings.md.
A producer calls its kind with the text.
"""

from __future__ import annotations

from typing import Final

from coterie.proto.status_warnings import CLUSTER, NOTICE, WARNING, WORK, Kind

# -- the quorum and its members -------------------------------------------------------------------------------------------------------

NOT_IN_QUORUM: Final = Kind(
    "not_in_quorum",
    CLUSTER,
    WARNING,
    "This node is in no quorum.",
    "A new replica joins by itself. Without `hosts`, run `coterie join`, or start the first node of a new cluster with `bootstrap`. "
    "If the cluster has lost most of its disks, [recover it](../operate/runbooks.md#a-lost-quorum).",
)
NO_QUORUM: Final = Kind(
    "no_quorum",
    CLUSTER,
    WARNING,
    "Too few voters are alive.",
    "Start the missing voters with their data directories. You can't replace a voter without a quorum. "
    "If too many voters are lost for good, see [a lost quorum](../operate/runbooks.md#a-lost-quorum).",
)
NO_LEADER: Final = Kind(
    "no_leader",
    CLUSTER,
    WARNING,
    "This node knows no leader.",
    "Wait for the election. If it lasts, check the voters, the Raft ports between them, and the other warnings.",
)
VOTERS_SILENT: Final = Kind(
    "voters_silent",
    CLUSTER,
    WARNING,
    "Some voters do not answer, but the others form a quorum.",
    "Start them, or [replace them](../operate/runbooks.md#replace-a-replica) while the others have a quorum. "
    "Without `hosts`, use `coterie leave` and `coterie join`.",
)
VOTERS_IN_DOUBT: Final = Kind(
    "voters_in_doubt",
    CLUSTER,
    WARNING,
    "Some voters have lost data, and do not vote until they have caught up.",
    "Start the other voters. If most have lost their data, [recover the quorum](../operate/runbooks.md#a-lost-quorum).",
)
REPLICAS_MISSING: Final = Kind(
    "replicas_missing",
    CLUSTER,
    WARNING,
    "The cluster has fewer than three replicas, although `hosts` lists further ones.",
    "Start them with the same secret, and open their [ports](../operate/deployment.md#ports). To run fewer, remove them from `hosts`.",
)
LEARNER: Final = Kind("learner", CLUSTER, WARNING, "A member has no vote yet.", "Wait. If its join was interrupted, repeat it.")
MEMBER_FAILED: Final = Kind("member_failed", CLUSTER, WARNING, "A member outside the quorum has failed.", "Start it again.")
MEMBER_UNFIT: Final = Kind("member_unfit", CLUSTER, WARNING, "A member can't serve.", "Mend the cause that the warning names.")
NODE_WAITS: Final = Kind(
    "node_waits",
    CLUSTER,
    WARNING,
    "This node can't vote or store entries yet.",
    "Start the other voters, or free space on its disk, as the warning says.",
)
NODE_BEHIND: Final = Kind(
    "node_behind",
    CLUSTER,
    WARNING,
    "A node is too far behind to answer reads, so it is unready.",
    "Check its CPU limit, its disk and its handler of commands, or lower the load.",
)
FOUNDING: Final = Kind(
    "founding",
    CLUSTER,
    WARNING,
    "This node waits before it founds or joins a cluster.",
    "Start the other nodes, and check their addresses.",
)
TWO_CLUSTERS: Final = Kind(
    "two_clusters",
    CLUSTER,
    WARNING,
    "Gossip shows a second cluster.",
    "Decide which cluster has the right data, and stop the nodes of the other.",
)
SERVER_MOVED: Final = Kind(
    "server_moved",
    CLUSTER,
    WARNING,
    "Raft doesn't use the new address of a server.",
    "Remove the server from the quorum, and join it again.",
)
ADDRESS_CONFLICT: Final = Kind(
    "address_conflict",
    CLUSTER,
    WARNING,
    "A node can't join, because a server has its Raft address.",
    "Remove the server that the node has replaced.",
)
ID_CONFLICT: Final = Kind("id_conflict", CLUSTER, WARNING, "Two nodes use the same id.", "Give each node its own id.")
OLD_VERSION: Final = Kind(
    "old_version",
    CLUSTER,
    WARNING,
    "A node runs a version that is too old to share a cluster with this one.",
    "Upgrade all nodes to the version that the warning names first, or stop them all and then upgrade.",
)
FOREIGN_MEMBERS: Final = Kind(
    "foreign_members",
    CLUSTER,
    WARNING,
    "A Go node leads, or this installation can't work with Go nodes.",
    "See [migration](migration.md#while-go-nodes-are-in-the-quorum).",
)

# -- the network and security ---------------------------------------------------------------------------------------------------------

DISCOVERY: Final = Kind(
    "discovery", CLUSTER, WARNING, "A node can't find its seeds, or no seed answers.", "Check `hosts` or the seeds, and the gossip port."
)
UDP_BLOCKED: Final = Kind(
    "udp_blocked",
    CLUSTER,
    WARNING,
    "Gossip gets answers only over TCP. News of members can then take minutes to spread, and a new cluster as long to form.",
    "Open the [gossip port](../operate/deployment.md#ports) for UDP too.",
)
LEADER_UNREACHABLE: Final = Kind(
    "leader_unreachable",
    CLUSTER,
    WARNING,
    "A member can't reach the gRPC port of the leader.",
    "Open that [port](../operate/deployment.md#ports).",
)
PORTS_CLOSED: Final = Kind(
    "ports_closed", CLUSTER, WARNING, "Other members can't reach a port of a node.", "Open its [ports](../operate/deployment.md#ports)."
)
LOCAL_ADDRESS: Final = Kind(
    "local_address", CLUSTER, WARNING, "A node announces an address that other machines can't reach.", "Set an address of its machine."
)
CLOCK_SKEW: Final = Kind("clock_skew", CLUSTER, WARNING, "The clocks of the members differ.", "Synchronize them, for example with NTP.")
CREDENTIALS: Final = Kind(
    "credentials",
    CLUSTER,
    WARNING,
    "A certificate, the secret or `auth_file` can't be used, expires, or is still being rotated.",
    "Correct or renew the file that the warning names, or finish the rotation.",
)
SECRETS_DIFFER: Final = Kind("secrets_differ", CLUSTER, WARNING, "Two nodes have different secrets.", "Give all nodes the same secret.")
IDS_UNVERIFIED: Final = Kind(
    "ids_unverified",
    CLUSTER,
    WARNING,
    "A node accepts any node's certificate for every id.",
    "Issue certificates that name the node ids, then turn on `tls_verify_ids`.",
)

# -- disks ----------------------------------------------------------------------------------------------------------------------------

DISK_LOW: Final = Kind(
    "disk_low", CLUSTER, WARNING, "A disk has less free space than its reserve.", "[Make room](../operate/runbooks.md#full-disks)."
)
WRITES_REFUSED: Final = Kind(
    "writes_refused",
    CLUSTER,
    WARNING,
    "So many disks lack space that the cluster refuses writes.",
    "[Make room](../operate/runbooks.md#full-disks).",
)
DISK_STALLED: Final = Kind(
    "disk_stalled",
    CLUSTER,
    WARNING,
    "A write waits for its disk, or for free space.",
    "Check that disk, or [make room](../operate/runbooks.md#full-disks).",
)
DISK_SLOW: Final = Kind("disk_slow", CLUSTER, WARNING, "The disk of the Raft log is slow.", "Check the load and the limits of that disk.")
QUORUM_FILE: Final = Kind(
    "quorum_file", CLUSTER, WARNING, "A node could not write its quorum file.", "Check the space and the permissions of its data directory."
)
DAMAGED: Final = Kind(
    "damaged",
    CLUSTER,
    WARNING,
    "A node has found damage in its files.",
    "Restart it if the warning says so, or mend the obstacle that it names.",
)
REPAIRED: Final = Kind("repaired", CLUSTER, WARNING, "A node has replaced damaged files.", "Check its disk.")
ARCHIVE_DIFFERS: Final = Kind(
    "archive_differs",
    WORK,  # A rolling deploy that adds the setting must not wait for the end of this warning.
    WARNING,
    "A replica has an archive, but the leader has none or another one. Only the leader uploads.",
    "Give all replicas the same `archive`. During a deploy that changes the setting, wait.",
)
ROWS_UNPROTECTED: Final = Kind(
    "rows_unprotected",
    CLUSTER,
    NOTICE,
    "A node is still adding the protection against damaged pages to the data of an earlier version.",
    "Wait. If the work has paused, mend the cause that the notice names.",
)
ARCHIVE_BEHIND: Final = Kind(
    "archive_behind",
    CLUSTER,
    WARNING,
    "The archive lacks recent writes, or the leader can't maintain it.",
    "Mend the cause that the warning names. The leader then catches up by itself.",
)
ARCHIVE_GAP: Final = Kind(
    "archive_gap",
    CLUSTER,
    NOTICE,
    "Some past moments can't be restored from the archive.",
    "Run `coterie check` with the archive's URL to list them. For longer outages, raise `trailing_entries` and `trailing_bytes`.",
)
ARCHIVE_FORKED: Final = Kind(
    "archive_forked",
    CLUSTER,
    NOTICE,
    "A copy of this cluster may have written to the same lineage, so the leader has begun a new one.",
    "Give the copy another archive, and delete the lineages that you don't need.",
)
REPLICA_ODD: Final = Kind(
    "replica_odd",
    CLUSTER,
    WARNING,
    "The shared state of a replica differs from that of the majority, so it serves no clients.",
    "Run `coterie replace` on its host. See [Replicas differ](../operate/runbooks.md#replicas-differ).",
)
REPLICAS_DIFFER: Final = Kind(
    "replicas_differ",
    CLUSTER,
    WARNING,
    "The shared state of the replicas differs, and no majority tells which is right. All keep serving.",
    "Start any voter that is down, or [choose a replica](../operate/runbooks.md#replicas-differ).",
)

# -- the node's process ---------------------------------------------------------------------------------------------------------------

NODE_FAILED: Final = Kind(
    "node_failed",
    CLUSTER,
    WARNING,
    "A node has failed, and serves no requests.",
    "Mend the cause that the warning names, such as the disk, and restart the node. "
    "For damaged files, follow [these steps](../operate/troubleshooting.md#damaged-files).",
)
PART_RESTARTED: Final = Kind(
    "part_restarted", CLUSTER, WARNING, "A part of a node crashed, and was restarted.", "See the node's log, and report the traceback."
)
PART_ENDED: Final = Kind("part_ended", CLUSTER, WARNING, "A part of a node has ended.", "See the node's log, and restart the node.")
NODE_RESTARTED: Final = Kind(
    "node_restarted",
    CLUSTER,
    NOTICE,
    "A node has restarted, because its process had failed or was killed.",
    "See the node's log, and look for a lack of memory in the kernel's log.",
)
RULE_FAILED: Final = Kind(
    "rule_failed", CLUSTER, WARNING, "The shared state had a failure that no damage explains.", "Report it with the node's log."
)
STATE_STOPPED: Final = Kind(
    "state_stopped",
    CLUSTER,
    WARNING,
    "Maps, locks and jobs have stopped on a node.",
    "Mend the cause that the warning names, and restart the node.",
)
STATE_MISSING: Final = Kind(
    "state_missing",
    CLUSTER,
    WARNING,
    "A node lacks the shared state, and could not fetch it.",
    "Start a node that has the state, and check the gRPC ports.",
)
SETTINGS_REFUSED: Final = Kind(
    "settings_refused",
    CLUSTER,
    WARNING,
    "No node can start with the settings of a new process.",
    "Correct them, and deploy again before the whole service restarts. Only the running processes know the old settings.",
)
INTERPRETER_BUSY: Final = Kind(
    "interpreter_busy",
    CLUSTER,
    WARNING,
    "A node waits for the Python interpreter.",
    "See [the cost of threads that compute](processes.md#cost).",
)
PROCESSOR_SHORT: Final = Kind(
    "processor_short",
    CLUSTER,
    WARNING,
    "A busy node gets less than a third of a core, so tasks and actors are slow.",
    "Raise its CPU limit, move other programs off its host, or wait until the backlog has drained.",
)
LOGS_DROPPED: Final = Kind(
    "logs_dropped", CLUSTER, WARNING, "A log handler is too slow, so records were dropped.", "Use a faster handler, or log less."
)
SPANS_DROPPED: Final = Kind(
    "spans_dropped", CLUSTER, WARNING, "A span processor blocks, so spans were dropped.", "Use a span processor that exports in batches."
)
TELLS_FAILED: Final = Kind(
    "tells_failed",
    CLUSTER,
    WARNING,
    "Messages that were sent with `tell` have failed.",
    "See the log of their process, or use `ask` to get the error.",
)

# -- handlers -------------------------------------------------------------------------------------------------------------------------

HANDLER_FAILS: Final = Kind(
    "handler_fails",
    CLUSTER,
    WARNING,
    "A handler keeps failing on a record.",
    "Correct the cause, and run `coterie topics retry`. Or set the record aside with `coterie topics skip`.",
)
HANDLER_ENDED: Final = Kind(
    "handler_ended",
    CLUSTER,
    WARNING,
    "Records wait for a handler that has ended or was refused.",
    "Register a handler again, as the warning says.",
)
HANDLER_BEHIND: Final = Kind(
    "handler_behind", CLUSTER, WARNING, "A member's handler makes no progress in a topic.", "See the log of its process."
)
RECORDS_HELD: Final = Kind(
    "records_held",
    WORK,
    WARNING,
    "A position holds records beyond the retention, and has no process or has used half of its `position_budget`.",
    "Let its function or actor catch up, or [forget the position](../operate/runbooks.md#a-position-holds-records).",
)
POSITION_FULL: Final = Kind(
    "position_full",
    WORK,
    WARNING,
    "The records that wait for a function or an actor have filled its `position_budget`, so its topics refuse new publishes.",
    "Let it catch up, or [forget the position](../operate/runbooks.md#a-position-holds-records).",
)
COMMANDS_STOPPED: Final = Kind(
    "commands_stopped", CLUSTER, WARNING, "A handler takes no commands.", "Correct the handler, and restart its process."
)
SNAPSHOT_FAILS: Final = Kind(
    "snapshot_fails",
    CLUSTER,
    WARNING,
    "A snapshot can't be taken or restored, so all later commands are kept.",
    "Correct the handler, or free space on the disk.",
)
DELIVERY_SILENT: Final = Kind(
    "delivery_silent", CLUSTER, WARNING, "A node can't tell the progress of its handlers.", "Ask again. If it lasts, see the node's log."
)

# -- the status itself ----------------------------------------------------------------------------------------------------------------

LEADER_SILENT: Final = Kind(
    "leader_silent", CLUSTER, WARNING, "The leader did not answer, so you see this node's own view.", "Check the leader's gRPC port."
)
STATUS_INCOMPLETE: Final = Kind(
    "status_incomplete",
    CLUSTER,
    WARNING,
    "A part of the status took too long.",
    "Ask again. If it happens often, check the node's load and disk.",
)
STATUS_LACKS_TASKS: Final = Kind(
    "status_lacks_tasks",
    CLUSTER,
    WARNING,
    "The status is incomplete, and the tasks are among the missing parts.",
    "Ask again. If it happens often, check the node's load and disk.",
)
MORE_OF_MEMBER: Final = Kind(
    "more_of_member",
    CLUSTER,
    WARNING,
    "A member has more warnings than the leader shows.",
    "Ask for the status at the member's own address.",
)

# -- tasks, jobs and shared data ------------------------------------------------------------------------------------------------------

TASKS_WAITING: Final = Kind(
    "tasks_waiting", WORK, WARNING, "Tasks don't start.", "Start or add workers, or resume the queue, as the warning says."
)
TASKS_OVERDUE: Final = Kind(
    "tasks_overdue",
    WORK,
    WARNING,
    "Calls run past their timeout.",
    "Restart the process that the warning names, if the thread never returns. "
    "Call `current_run().check()` between the function's steps, or give it `process=True`.",
)
TASKS_REPEATED: Final = Kind(
    "tasks_repeated",
    WORK,
    WARNING,
    "Tasks are interrupted or handed back again and again.",
    "Look for crashes in the logs, raise `grace`, or finish the deploy.",
)
TASK_WORKERS_DIFFER: Final = Kind(
    "task_workers_differ",
    WORK,
    WARNING,
    "Workers have different functions or options for one name.",
    "Run the same version everywhere, and give each function its own name.",
)
TASKS_DROPPED: Final = Kind(
    "tasks_dropped",
    WORK,
    WARNING,
    "Results, or failed messages of Celery, were dropped for lack of space.",
    "For failed messages, correct their function, retry or delete them, and enqueue the dropped work again. "
    "For results, lower `keep`, or return less.",
)
TASKS_FAILED: Final = Kind(
    "tasks_failed",
    WORK,
    WARNING,
    "Tasks have failed for good.",
    "`coterie tasks list --state failed` shows the errors. "
    "Correct the cause, then [retry or delete the tasks](../operate/operating-tasks.md).",
)
TASK_FAILURES_NEARLY_FULL: Final = Kind(
    "task_failures_nearly_full",
    WORK,
    WARNING,
    "Failed tasks fill half of their budget or more. At its end, `enqueue` refuses new work of the function that has most.",
    "Correct that function, then [retry or delete its tasks](../operate/operating-tasks.md). Or raise `backlog_size` on all nodes.",
)
TASK_IDS_NEARLY_FULL: Final = Kind(
    "task_ids_nearly_full",
    WORK,
    WARNING,
    "The remembered ids of tasks nearly fill their budget. Beyond it, the oldest are forgotten, and a late repeat runs again.",
    "Give the busiest functions a short `keep`, or enqueue their tasks without an id.",
)
BACKLOG_NEARLY_FULL: Final = Kind(
    "backlog_nearly_full",
    WORK,
    WARNING,
    "The task queue is nearly full.",
    "Add workers, resume or cancel tasks, or raise `backlog_size` on all nodes.",
)
BACKLOG_SIZE_DIFFERS: Final = Kind(
    "backlog_size_differs", WORK, WARNING, "A node has another `backlog_size` than the leader.", "Set the same on all nodes."
)
JOB_UNSERVED: Final = Kind(
    "job_unserved",
    WORK,
    WARNING,
    "No process runs a job.",
    "Start a process that defines the job, and has no `worker=False`. "
    "If a new version has removed or renamed the job, run `coterie jobs remove NAME`.",
)
JOB_FAILED: Final = Kind(
    "job_failed",
    WORK,
    WARNING,
    "The last run of a job failed.",
    "`coterie jobs` shows the error, and the process's log has the traceback. Correct the cause, and run `coterie jobs run NAME`.",
)
JOB_OVERDUE: Final = Kind(
    "job_overdue",
    WORK,
    WARNING,
    "A run of a job takes unusually long.",
    "`coterie jobs` shows its process for `py-spy dump`. "
    "[Cancel the run](../guide/jobs.md#act-on-them), or kill the process, so that another one repeats the run.",
)
JOB_SCHEDULES_DIFFER: Final = Kind(
    "job_schedules_differ", WORK, WARNING, "Processes want different schedules for a job.", "Run the same version everywhere."
)
MAPS_NEARLY_FULL: Final = Kind(
    "maps_nearly_full", WORK, WARNING, "The maps are nearly full.", "Delete keys, give them a `ttl`, or store large values elsewhere."
)
STORE_FULL: Final = Kind("store_full", WORK, WARNING, "A store drops its oldest values.", "Let them expire sooner, or raise its budget.")
STORE_FILLING: Final = Kind(
    "store_filling",
    WORK,
    WARNING,
    "A store without a budget has over half of the 1 GiB beyond which it refuses values.",
    "Delete values, give them a `ttl`, or set a budget.",
)
STORE_GROUPS: Final = Kind(
    "store_groups", WORK, WARNING, "Open groups take over half of a store's budget.", "Close the abandoned ones, or raise the budget."
)
LIMIT_REACHED: Final = Kind(
    "limit_reached", WORK, WARNING, "The cluster has as many task names, jobs or locks as it allows.", "Use fewer, as the warning says."
)
MORE_OF_WORK: Final = Kind(
    "more_of_work",
    WORK,
    WARNING,
    "There are more warnings about tasks, jobs or actors than the status shows.",
    "See `coterie tasks`, `coterie jobs` or `coterie actors`.",
)

# -- actors. `ActorStatus.problems` has these codes without "actor_" ------------------------------------------------------------------

ACTOR_FAILED: Final = Kind(
    "actor_failed",
    WORK,
    WARNING,
    "An actor can't start: its state is unreadable, or its constructor or `on_start` raises.",
    "Correct the code, or run `coterie actors replace NAME FILE`.",
)
ACTOR_STOPPED: Final = Kind(
    "actor_stopped",
    WORK,
    WARNING,
    "An actor has stopped itself in the last minute, or damage has destroyed its state.",
    "Read the log of its process, or replace the state.",
)
ACTOR_RETRYING: Final = Kind(
    "actor_retrying",
    WORK,
    WARNING,
    "An actor keeps failing on a message, and later ones wait. If a step's result can't be stored, no retry follows by itself.",
    "Correct the cause, and run `coterie actors retry NAME`. [Skip](management.md#skip-a-message) only a message that can never finish.",
)
ACTOR_HUNG: Final = Kind(
    "actor_hung",
    WORK,
    WARNING,
    "A call has taken 10 s, or no waiting message was handled for 30 s, as in a frozen process or on a full disk.",
    "Follow the warning. To move the actor, end its process, or run `coterie locks break coterie.on/NAME`.",
)
ACTOR_ABSENT: Final = Kind(
    "actor_absent",
    WORK,
    WARNING,
    "Messages have waited for 30 s, and no process on a healthy host has their class.",
    "Start a process that registers its class, or mend the host that the warning names.",
)
ACTOR_BLOCKED: Final = Kind(
    "actor_blocked",
    WORK,
    WARNING,
    "The process that has an actor's turn can't run it.",
    "Register the class, or rename the instance or function that uses its name. Upgrade or stop a process that is too old.",
)
ACTOR_FULL: Final = Kind(
    "actor_full",
    WORK,
    WARNING,
    "A mailbox is at its [limit](limits.md#actors), and refuses senders.",
    "Make it faster, delete keys, or send less.",
)
ACTOR_GAP: Final = Kind(
    "actor_gap",
    WORK,
    WARNING,
    "An actor has missed records that retention had removed. The warning stays for 15 minutes.",
    "Check the state, and keep more records with `coterie topics retain`.",
)
ACTOR_STUCK_KEYS: Final = Kind(
    "actor_stuck_keys",
    WORK,
    WARNING,
    "The messages of some keys keep failing, or no process can read their states. Other keys continue.",
    "Run `coterie actors keys NAME --stuck`. Correct the code and run `coterie actors retry NAME`. "
    "If the message can never finish, [skip it](../operate/runbooks.md#one-key-is-stuck), or [replace or delete the "
    "key](management.md#keys-and-timers).",
)
ACTOR_HUNG_KEYS: Final = Kind(
    "actor_hung_keys",
    WORK,
    WARNING,
    "The call of a key has not ended for 30 s, and waits for no actor.",
    "Find the key with `coterie actors keys NAME --stuck`. End its process, or break the lock that the warning names. "
    "That process then loses all its keys. If the message can never finish, [skip it](../operate/runbooks.md#one-key-is-stuck).",
)
ACTOR_ASKING: Final = Kind(
    "actor_asking",
    WORK,
    WARNING,
    "An actor has waited 30 s for another one, or a process is at its [limit of waiting calls](limits.md#keys-and-timers). "
    "The time in which the callee sleeps or waits for a signal doesn't count.",
    "Follow `coterie actors` to the end of the chain, and mend the actor there. "
    "Ending the caller's process doesn't help, because the next one waits again. To limit the wait, give the ask a `timeout`.",
)
ACTOR_BEHIND: Final = Kind(
    "actor_behind",
    WORK,
    WARNING,
    "A message has waited five minutes, although its actor works. The time behind a sleep or a `wait_for` doesn't count.",
    "Make it faster, or send less. For keys, start more processes, or raise `concurrency`.",
)
ACTOR_OVERLOADED: Final = Kind(
    "actor_overloaded",
    WORK,
    WARNING,
    "An actor has got more asks than it has answered for 12 to 20 s, and callers are refused, time out or would wait four seconds.",
    "See [An actor is overloaded](../operate/runbooks.md#an-actor-is-overloaded).",
)
ACTOR_LATE: Final = Kind(
    "actor_late",
    WORK,
    WARNING,
    "An actor's timers are 30 s late, because the leader can't fire them fast enough, or the cluster stores nothing.",
    "Check the leader's load, clock and disk. Spread the timers over time.",
)
ACTOR_LETTERS: Final = Kind(
    "actor_letters",
    WORK,
    WARNING,
    "An actor has dead letters.",
    "List them with `coterie actors letters NAME`, and then `requeue` or `dismiss` them. "
    "The warning also counts those that only the topic has. Requeue these with `coterie dead-letters`, before retention removes them.",
)
FUNCTION_LETTERS: Final = Kind(
    "function_letters",
    WORK,
    WARNING,
    "A topic function has dead letters of records that don't fit it.",
    "List them with `coterie actors letters NAME`, and then `requeue` or `dismiss` them.",
)
ACTOR_LARGE: Final = Kind(
    "actor_large",
    WORK,
    WARNING,
    "An actor's state has passed 80 % of its [limit](limits.md#actors).",
    "Find the keys with `coterie actors keys NAME --largest`. Remove old data from the state, or divide it among more keys.",
)
ACTOR_MANY_ROWS: Final = Kind(
    "actor_many_rows",
    WORK,
    WARNING,
    "The rows of a class have passed 80 % of their [budget](rows.md#the-budget).",
    "Find the keys with `coterie actors keys NAME --largest-rows`. Delete rows or keys, or deploy a larger `row_budget`.",
)
ACTOR_ROWS_FULL: Final = Kind(
    "actor_rows_full",
    WORK,
    WARNING,
    "The rows of a class have reached their budget, so it refuses tells and new rows from outside.",
    "Delete rows or keys with an `ask`, or deploy a larger `row_budget`.",
)
ACTOR_DROPPED: Final = Kind(
    "actor_dropped",
    WORK,
    WARNING,
    "An actor has dropped a tell, because another method had used its `message_id`. Only 0.11.0 does so. The warning stays for 15 minutes.",
    "Give each message its own id, and send the dropped one again.",
)
ACTOR_UNUSED: Final = Kind(
    "actor_unused",
    WORK,
    WARNING,
    "An actor may have repeated an effect, decided a race anew, or left a message half done. The warning stays for 15 minutes.",
    "Check the state and the effects that the warning names, and follow the warning. "
    "Keep keys, methods and names of steps the same in each attempt, as with `self.node.uuid`.",
)
ACTOR_IDS_FULL: Final = Kind(
    "actor_ids_full",
    WORK,
    WARNING,
    "The remembered ids of actors' messages fill 80 % of their budget. Beyond the budget, the oldest go before their 20 hours are over.",
    "Omit the `message_id` of asks that only read, or give the busiest classes a shorter `keep`.",
)
ACTOR_REPLIES_EVICTED: Final = Kind(
    "actor_replies_evicted",
    WORK,
    WARNING,
    "A reply to an ask with a `message_id` was dropped within its ten minutes, so a repeat raises `AlreadyApplied`.",
    "Return smaller replies, or omit the `message_id` of asks that only read.",
)
ACTOR_PAUSED: Final = Kind(
    "actor_paused",
    WORK,
    WARNING,
    "An operator has paused an actor. Meanwhile it doesn't count as hung, absent, behind or late.",
    "Run `coterie actors resume NAME`.",
)
ACTOR_MISSING_METHOD: Final = Kind(
    "actor_missing_method",
    WORK,
    WARNING,
    "An actor has timers for a method that no running process has.",
    "Restore the method before its timers are due, and keep it until they are replaced.",
)

KINDS: Final = tuple(kind for kind in tuple(globals().values()) if isinstance(kind, Kind))

"""coterie: turn a Python service into a cluster.

    from coterie import ClusterActor, ClusterSupervisor, Config, RegisterHandler

    class Counter(ClusterActor[int]):
        def add(self, amount: int) -> int:
            self.state += amount
            return self.state

    node = ClusterSupervisor.start(Config.from_env())
    node.ask(RegisterHandler(Counter, name="counter"))
    print(node.actor_named("counter", Counter).ask(Counter.add, 2))
    node.stop()

`Cluster` wraps the supervisor in methods and decorators, and `AsyncCluster` in coroutines. All errors are subclasses of `CoterieError`.
`import coterie` is fast, because each public name is imported only when you first use it.
"""

from __future__ import annotations

import importlib
import sys
from typing import Any

from coterie import stored_paths

if sys.platform == "win32":
    raise ImportError("coterie does not run on Windows, because it needs Unix sockets and file locks; use it inside WSL (`wsl --install`)")

__version__ = "0.12.0"
stored_paths.install()

# The public names of each module. __init__.pyi lists the same names for type checkers.
_NAMES = {
    "coterie.actors.config": "Config",
    "coterie.actors.errors": (
        "AccessDenied AlreadyApplied AlreadyMember BindFailed CallCancelled ConfigError CoterieError DeadlineExceeded Deadlock DiskFull "
        "GaveUp HandlerFailed IdConflict PathChanged RowsReset StateFull TooManyWaits "
        "Indeterminate InvalidRequest LockLost LockTimeout NoQuorum NotDelivered NotLeader Overloaded PayloadTooLarge RejectRecord "
        "RevisionConflict RunLost BatchFailed HookFailed Retry TaskCancelled TaskFailed TaskTimeout UnknownTask "
        "SessionExpired StorageError UndecodablePayload UnknownMember Unreachable VersionMismatch"
    ),
    "coterie.actors.event_bus": "EventStream",
    "coterie.actors.handler": "HandlerActor Record",
    "coterie.node.operations.key_import": "ImportResult",
    "coterie.actors.messages": (
        "ActorStatus ArchiveStatus "
        "Applied Apply BroadcastStatus CacheStatus CacheUsage ClusterStatus DeadLetter DeadLettered DeadLetters DeleteTopics ElectionEnd ElectionStart "
        "Event EventsMissed Failing JobRun JobStatus Join Joined "
        "LeaderChanged LeaderInfo Leave Left LetterPage MemberEvent MemberFailed MemberJoin MemberLeave MemberStatus Publish PublishMany Published PublishedMany "
        "Read RegisterHandler ReplicationGap Requeue Retention RosterMember SetRetention Status StoreStatus Subscribe "
        "TaskQueueStatus TopicStatus WarningRecord TransferLeadership Write"
    ),
    "coterie.durable.actor": "AsyncClusterActor ClusterActor",
    "coterie.durable.caller.address": "ActorAddress AsyncActorAddress",
    "coterie.durable.encoding.call_waits": "CallWait",
    "coterie.durable.caller.followers": "AsyncFollower Follower",
    "coterie.durable.following.positions": "FollowedRow",
    "coterie.durable.caller.rows": "AsyncRowReader RowReader",
    "coterie.durable.call.rows": "AsyncOwnRows OwnRows",
    "coterie.durable.rows": "Rows",
    "coterie.durable.running.hooks": "ActorRun",
    "coterie.service.supervisor": "ClusterSupervisor SupervisorRef",
    "coterie.state.durable.repairs": "CancelOutcome SignalOutcome",
    "coterie.aio": "AsyncCluster",
    "coterie.cluster": "Cluster",
    "coterie.sdk.calls.run": "Run current_run",
    "coterie.operators": "ActorOperator AsyncActorOperator",
    "coterie.tasks": "Task TaskFailure TaskResult",
}
_MODULE_OF = {name: module for module, names in _NAMES.items() for name in names.split()}
__all__ = list(_MODULE_OF)


def __getattr__(name: str) -> Any:
    module = _MODULE_OF.get(name)
    if module is None:
        raise AttributeError(f"module 'coterie' has no attribute {name!r}")
    value = getattr(importlib.import_module(module), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    # freezegun reads all names of all modules. That would import all of coterie into each program that has only loaded an entry point.
    if sys._getframe(1).f_globals.get("__name__") == "freezegun.api":
        return sorted(globals())
    return sorted({*globals(), *_MODULE_OF})

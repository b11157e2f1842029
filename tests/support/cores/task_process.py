"""A process that runs tasks, whose node and clock the test plays."""

import msgpack
import msgspec

from coterie.actors.runtime import LightFuture
from coterie.sdk.calls.core import Ending, Runner, RunnerPorts
from coterie.sdk.holder import HolderPorts
from coterie.state.codec import decode, encode_result
from coterie.state.commands import Done, Granted
from coterie.state.messages import AppliedBatch, StateRead, TaskChanges
from coterie.state.tasks.commands import Assignment, EndAttempt, Outcome, TaskRecord, Work
from coterie.taskqueue.tasks.runs import TaskOptions, TaskRuns
from coterie.transport.logs import Log


class Process:
    """`TaskRuns` with one slot. Its node answers at once.

    Attributes:
        slots: Those of each `Work`. The node answers only the first `answers` of them.
        held: The node's answer to a question about a lease.
    """

    def __init__(self):
        self.time, self.held, self.begun, self.ends, self._later = 100.0, 9.0, [], [], []
        self.slots, self.answers = [], 1
        holder = HolderPorts(lambda: self.time, self._ask, lambda future, then: future.on_done(lambda: self._later.append((then, future))))
        self.runner = Runner(holder, RunnerPorts(lambda: self.time, lambda: 0.0, self.begun.append))
        self.runs = TaskRuns("n1", "p", self.runner, Log("coterie.test"))
        self.runs.add(TaskOptions("task", concurrency=1))
        self.run(0.0)

    def _ask(self, message):
        answer = LightFuture()
        if isinstance(message, StateRead):
            answer.set(msgpack.packb([self.held] * len(msgpack.unpackb(message.data)) if message.op == "held_many" else self.held))
            return answer
        commands = [decode(*each) for each in msgpack.unpackb(message.data)]
        if not isinstance(commands[0], Work):
            self.ends += commands
            answer.set(AppliedBatch(1, [encode_result(Done(1))] * len(commands)))
            return answer
        self.slots.append(commands[0].slots)
        if len(self.slots) <= self.answers:
            answer.set(AppliedBatch(1, [encode_result(Granted(1))]))
        return answer

    def run(self, seconds):
        self.time += seconds
        self.runner.wake()
        self.runner.flush()
        while self._later:
            then, future = self._later.pop(0)
            then(future)
            self.runner.flush()

    def assign(self, task_id, token, timeout=0.0):
        task = TaskRecord(token, task_id, "task", b"", "running", 0, 0, run=Assignment("n1", "p", token, 10.0, timeout, 0))
        self.runs.changed(TaskChanges(msgspec.msgpack.encode([task]), (), False))
        self.run(0.0)


class Upgraded(Process):
    """A process in a cluster of format 6, whose node answers every command."""

    def __init__(self, *options, pools=()):
        self.works = []
        super().__init__()
        self.answers = 1000
        for pool, size in pools:
            self.runs.set_pool(pool, size)
        for each in options:
            self.runs.add(each)
        self.runs.changed(TaskChanges(msgspec.msgpack.encode([]), (), False, True))
        self.run(0.0)

    def _ask(self, message):
        if (
            not isinstance(message, StateRead)
            and (commands := [decode(*each) for each in msgpack.unpackb(message.data)])[0].__class__ is Work
        ):
            self.works += commands
            answer = LightFuture()
            answer.set(AppliedBatch(1, [encode_result(Granted(1))] * len(commands)))
            return answer
        return super()._ask(message)

    def give(self, task_id, name="task", expires=0, timeout=0.0, failures=0, module="", **run):
        self.token = getattr(self, "token", 10) + 1
        assignment = Assignment("n1", "p", self.token, 10.0, timeout, 0, **run)
        task = TaskRecord(self.token, task_id, name, b"", "running", 0, 0, attempt=1, run=assignment, expires=expires, failures=failures)
        task.module = module
        self.runs.changed(TaskChanges(msgspec.msgpack.encode([task]), (), False, True))
        self.run(0.0)

    def finish(self, attempt):
        self.runner.ended(attempt, Ending(Outcome.SUCCEEDED))
        self.run(0.0)

    @property
    def called(self):
        return [each.task.id for each in self.begun]

    @property
    def endings(self):
        self.run(0.01)
        return [each.ending for each in self.ends if isinstance(each, EndAttempt)]

    @property
    def causes(self):
        return [(each.id, each.cause) for each in self.ends if isinstance(each, EndAttempt) and each.cause]

"""A shared state that applies the commands for tasks directly."""

from __future__ import annotations

from coterie.state.codec import decode_result
from coterie.state.state import SharedState
from coterie.state.tasks.commands import EndAttempt, Enqueue, Work
from coterie.state.tasks.reports import Listing
from tools.earlier_formats import encode_in_earliest_format

NOW, HOUR = 1_800_000_000_000, 3_600_000


class State(SharedState):
    def do(self, command):
        return decode_result(self.apply(self.revision + 1, *encode_in_earliest_format(command)))

    def limit(self, **limits):
        """Change limits of tasks, in any format."""
        self.tasks.limits = self.tasks.limits._replace(**limits)

    def work(self, process="p", slots=1, name="mail", **more):
        return self.do(Work(name, "n1", process, slots, 10.0, time=NOW, **more))

    def enqueue(self, *ids, name="mail", key="", due=0):
        return [self.do(Enqueue(each, name, b"arguments", key, due, NOW)) for each in ids][-1]

    def end(self, task_id, ending="succeeded", due=0):
        return self.do(EndAttempt(task_id, self.tasks.running[task_id].run.token, ending, b"", "", due, NOW))

    @property
    def running(self):
        return {task.id: task.run.process for task in self.tasks.running.values()}

    def state(self, task_id):
        return self.tasks.records[task_id].state


def listing(tasks, *question):
    steps = Listing(*question)
    while (page := steps.step(tasks)) is None:
        pass
    return page

"""A time that no command can hold fails no other task."""

import sys
from datetime import timedelta

import pytest

from coterie import Cluster, InvalidRequest
from coterie.actors.runtime import LightFuture
from coterie.sdk.calls.core import Ending
from coterie.state.codec import encode_result
from coterie.state.commands import Done
from coterie.state.messages import AppliedBatch
from coterie.state.tasks.commands import Outcome
from coterie.taskqueue.tasks import deferred
from coterie.taskqueue.tasks.runs import TaskOptions
from coterie.taskqueue.tasks.task import Task, options_of
from tests.support.cores.task_process import Upgraded

DAY = 86_400_000


def mail() -> None: ...


class Node:
    """A link that stores each request of two tasks."""

    def ask(self, message, block):
        answer = LightFuture()
        answer.set(AppliedBatch(1, [encode_result(Done(1))] * 2))
        return answer


@pytest.mark.parametrize("option", ["delay", "expires"])
def test_too_long_a_time_fails_only_its_own_task_of_a_batch(option):
    node = Node()
    task = Task(mail, options_of("mail"), lambda: node, {})
    with deferred.Batch():
        task.enqueue()
        with pytest.raises(InvalidRequest, match=f"{option}={sys.maxsize}: give at most"):
            task.using(**{option: sys.maxsize}).enqueue()
        task.using(**{option: timedelta.max}).enqueue()


def test_too_long_a_keep_is_refused_before_a_worker_registers_it():
    with pytest.raises(InvalidRequest, match=f"keep={sys.maxsize}: give at most"):
        Cluster(node_id="n1").task(keep=sys.maxsize)(mail)
    process = Upgraded(options_of("mail", keep=timedelta.max))
    assert process.works[-1].keep >= timedelta.max.days * DAY


@pytest.mark.parametrize(("after", "backoff"), [(sys.maxsize, 1.0), (sys.float_info.max, 1.0), (None, sys.maxsize)])
def test_too_long_a_pause_stops_no_other_report(after, backoff):
    process = Upgraded(TaskOptions("mail", concurrency=2, backoff=backoff))
    process.give("late", "mail")
    process.give("other", "mail")
    process.runner.ended(process.begun[0], Ending(Outcome.POSTPONED, after=after))
    process.finish(process.begun[1])
    assert process.endings == ["postponed", "succeeded"]
    assert process.ends[0].due > timedelta.max.days * DAY

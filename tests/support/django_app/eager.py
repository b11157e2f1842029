"""Tests of a project that expects its tasks to run at once."""

from django.contrib.auth.models import Group
from django.db import transaction
from django.test import TestCase, override_settings

from coterie.django import cluster

from . import tasks
from .compat import PACKAGE, signals


@cluster.task(on_commit=True)
def count_groups() -> int:
    return Group.objects.count()


@cluster.task
async def acount_groups() -> int:
    return await Group.objects.acount()


@override_settings(COTERIE={"EAGER": True})
class Eager(TestCase):
    def test_tasks_share_the_transaction_of_the_test(self):
        Group.objects.create(name="early")
        with transaction.atomic():
            assert tasks.create_group.enqueue("staff").return_value == "staff"
            assert tasks.groups.get_result(tasks.groups.enqueue().id).return_value == ["early", "staff"]
            assert (count_groups.enqueue().result(), acount_groups.enqueue().result()) == (2, 2)
            transaction.set_rollback(True)
        assert Group.objects.count() == 1

    async def test_so_do_those_of_a_coroutine(self):
        await Group.objects.acreate(name="early")
        assert (await tasks.groups.aenqueue()).return_value == ["early"]
        assert [await (await each.aenqueue()).aresult() for each in (count_groups, acount_groups)] == [1, 1]

    def test_signals_come_in_order_and_a_failure_is_a_result(self):
        seen = []

        def receive(task_result, **_):
            seen.append(task_result.status)

        for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
            signal.connect(receive)
            self.addCleanup(signal.disconnect, receive)
        with self.assertLogs(PACKAGE, "ERROR"):
            result = tasks.succeed_in.enqueue(2)
            assert (seen, result.status, result.errors[0].exception_class) == (["READY", "RUNNING", "FAILED"], "FAILED", KeyError)
            with override_settings(COTERIE={"EAGER": True, "EAGER_PROPAGATES": True}), self.assertRaises(KeyError):
                tasks.succeed_in.enqueue(2)

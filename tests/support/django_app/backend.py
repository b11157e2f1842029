"""Tests of a project that uses the backend for `django.tasks`."""

import json
import math
import sys
import threading
from datetime import timedelta
from unittest import mock

from django.contrib.auth.models import Group
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.test import TransactionTestCase, override_settings
from django.utils import timezone

from coterie import HookFailed, PayloadTooLarge, RejectRecord
from coterie.django import TaskBackend, cluster
from coterie.testing import run_delayed_tasks, wait_for_tasks
from coterie.transport import logs

from . import tasks
from .compat import PACKAGE, InvalidTask, api, exceptions, signals


def with_options(**options):
    return override_settings(TASKS={"default": {"BACKEND": "coterie.django.TaskBackend", "OPTIONS": options}})


def finished(result):
    wait_for_tasks(cluster, 60, delayed=True)
    result.refresh()
    return result


class Backend(TransactionTestCase):
    def setUp(self):
        tasks.entered.clear()
        tasks.release.clear()

    def record_signals(self):
        seen = []
        for name in ("enqueued", "started", "finished"):

            def receive(sender, task_result, name=name, **_):
                seen.append((name, sender, task_result.status))

            getattr(signals, f"task_{name}").connect(receive, weak=False)
            self.addCleanup(getattr(signals, f"task_{name}").disconnect, receive)
        return seen

    def test_a_result_has_its_call_times_and_value(self):
        seen, arguments = self.record_signals(), [(1, 2), 2**70, math.inf, "\ud800ü", None]
        first = tasks.echo.using(queue_name="mail").enqueue(*arguments, call={"a": 1.5})
        assert (first.status, first.attempts, first.started_at) == ("READY", 0, None)
        result = tasks.echo.get_result(finished(first).id)
        assert (result.args, result.kwargs) == ([[1, 2], *arguments[1:]], {"call": {"a": 1.5}})
        assert result.return_value == first.return_value == [result.args, result.kwargs]
        assert (result.status, result.attempts, result.errors, result.task.queue_name) == ("SUCCESSFUL", 1, [], "mail")
        assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at <= timezone.now()
        assert sorted(seen, key=str) == [
            ("enqueued", TaskBackend, "READY"),
            ("finished", TaskBackend, "SUCCESSFUL"),
            ("started", TaskBackend, "RUNNING"),
        ]
        assert cluster.task_result(result.id)._record().name == "django:default:mail"

    async def test_coroutines_enqueue_and_run(self):
        result = await tasks.create_group.aenqueue("staff")
        await cluster.task_result(result.id).aresult(60)
        await result.arefresh()
        assert result.return_value == (await Group.objects.aget()).name == "staff"

    def test_an_error_has_its_traceback_and_is_not_retried(self):
        seen = self.record_signals()
        with self.assertLogs(PACKAGE, "ERROR") as logged:
            result = finished(tasks.succeed_in.enqueue(2))
        (error,) = result.errors
        assert (result.status, result.attempts, result.args, error.exception_class) == ("FAILED", 1, [2], KeyError)
        assert "in succeed_in" in error.traceback and error.traceback.endswith("attempt 1'\n")
        assert logged.records[0].exc_info[0] is KeyError and ("finished", TaskBackend, "FAILED") in seen
        assert cluster.task_result(result.id).status() == "failed", "operators see it too"

    @with_options(RETRIES=200, BACKOFF=0)
    def test_retries_keep_earlier_errors_within_the_limit_of_a_result(self):
        seen = self.record_signals()
        few, many = tasks.succeed_in.enqueue(3), tasks.succeed_in.enqueue(104, padding=20_000)
        assert finished(few).return_value == [few.id, "RUNNING", 2]
        assert [error.traceback[-3] for error in few.errors] == ["1", "2"] and few.attempts == 3
        assert (finished(many).status, many.attempts, len(many.errors)) == ("SUCCESSFUL", 104, 99)
        assert many.errors[0].traceback.endswith("attempt 5'\n") and many.started_at < many.last_attempted_at
        assert [status for name, _, status in seen if name == "finished"] == ["SUCCESSFUL"] * 2
        postponed = finished(tasks.postpone_once.enqueue())
        assert (postponed.status, postponed.attempts, postponed.errors) == ("SUCCESSFUL", 2, [])

    def test_a_queue_runs_with_the_options_of_the_backend_that_used_it_last(self):
        backends = [TaskBackend("default", {"OPTIONS": {"RETRIES": retries}}) for retries in (0, 1)]
        for retries in (0, 1, 0):
            assert finished(backends[retries].enqueue(tasks.echo, [], {})).status == "SUCCESSFUL"
            assert cluster._functions.tasks["django:default:default"].options.retries == retries

    def test_a_retry_from_a_task_group_is_no_failure(self):
        seen = self.record_signals()
        result = finished(tasks.postpone_in_group.enqueue())
        assert (result.attempts, result.errors) == (2, [])
        assert [status for name, _, status in seen if name == "finished"] == ["SUCCESSFUL"]

    def test_run_after_waits_with_and_without_time_zones(self):
        for use_tz in (True, False):
            with override_settings(USE_TZ=use_tz, TIME_ZONE="Asia/Tokyo"):
                later = timezone.now() + timedelta(hours=1)
                result = tasks.echo.using(run_after=later).enqueue()
                wait_for_tasks(cluster, 60)
                result = tasks.echo.get_result(result.id)
                assert (result.status, result.task.run_after) == ("READY", later)
                assert run_delayed_tasks(cluster) == 1
                assert finished(result).finished_at < later

    @with_options(CONCURRENCY=1)
    def test_a_higher_priority_starts_first(self):
        started = []

        def note(task_result, **_):
            started.append(task_result.task.priority)

        signals.task_started.connect(note)
        self.addCleanup(signals.task_started.disconnect, note)
        with cluster.batch():
            tasks.block.using(priority=100).enqueue()
            results = [tasks.echo.using(priority=priority).enqueue() for priority in (0, -100, 50, 1)]
        assert tasks.entered.wait(60)
        tasks.release.set()
        assert finished(results[0]).status == "SUCCESSFUL" and started == [100, 50, 1, 0, -100]
        assert tasks.echo.get_result(results[2].id).task.priority == 50

    def test_hooks_and_logs_see_the_function_and_its_arguments(self):
        with self.assertLogs("coterie", "ERROR") as logged, self.assertLogs(PACKAGE, "ERROR"):
            tasks.tenant.set("acme")
            self.addCleanup(tasks.tenant.set, "")
            with transaction.atomic():
                good, bad = tasks.whose.enqueue(), tasks.succeed_in.enqueue(2, padding=1)
                tasks.tenant.set("too late")
            assert finished(good).return_value == ["acme", "shop.tasks.whose"]
            logs.backlog.drain(60)
        failure = next(each for each in tasks.failures if each.id == bad.id)
        assert (failure.name, failure.headers["tenant"]) == ("shop.tasks.succeed_in", "acme")
        assert failure.arguments() == ((2,), {"padding": 1})
        assert failure.exception_type == "builtins.KeyError" and "in succeed_in\n" in failure.traceback
        assert f"shop.tasks.succeed_in ({bad.id})" in logged.output[0] and "in succeed_in\n" in logged.output[0]

    @with_options(TIMEOUT=0.5)
    def test_a_task_that_returns_after_its_timeout_signals_its_failure(self):
        seen, signalled = self.record_signals(), threading.Event()

        def receive(**_):
            signalled.set()

        signals.task_finished.connect(receive)
        self.addCleanup(tasks.release.set)
        result = tasks.block.enqueue()
        assert finished(result).status == "FAILED"
        tasks.release.set()
        cluster.stop()  # it waits for the thread
        assert signalled.wait(60) and [status for name, _, status in seen if name == "finished"] == ["FAILED"]

    def test_a_hook_that_fails_after_the_function_decides_the_signal(self):
        seen = self.record_signals()
        tasks.tenant.set("departed")
        self.addCleanup(tasks.tenant.set, "")
        assert finished(tasks.whose.enqueue()).status == "FAILED"
        assert [status for name, _, status in seen if name == "finished"] == ["FAILED"]

    def test_a_running_task_says_so(self):
        self.addCleanup(tasks.release.set)
        running = tasks.block.enqueue()
        assert tasks.entered.wait(60)
        running.refresh()
        assert (running.status, running.attempts, running.finished_at) == ("RUNNING", 1, None) and running.started_at

    @with_options(RETRIES=3)
    def test_bad_input_is_refused(self):
        with self.assertRaisesRegex(InvalidTask, "priority"):
            tasks.echo.using(priority=101)
        with self.assertRaisesRegex(InvalidTask, "Queue"):
            tasks.echo.using(queue_name="typo")
        with self.assertRaises(TypeError):
            tasks.echo.enqueue(timezone.now())
        with self.assertRaisesRegex(PayloadTooLarge, "shop.tasks.echo"):
            tasks.echo.enqueue("x" * 600_000)
        for size, kind in ((0, TypeError), (300_000, PayloadTooLarge)):
            result = finished(tasks.unstorable.enqueue(size))
            assert (result.status, [error.exception_class for error in result.errors]) == ("FAILED", [kind])
        cancelled = tasks.echo.using(run_after=timezone.now() + timedelta(1)).enqueue().id
        assert cluster.task_result(cancelled).cancel()
        for wrong in ("unknown", "", "x" * 1000, "\ud800", cancelled, tasks.native.enqueue("a").id):
            with self.assertRaises(exceptions.TaskResultDoesNotExist):
                tasks.echo.get_result(wrong)
        with self.assertRaises(exceptions.TaskResultMismatch):
            tasks.echo.get_result(result.id)
        for options, text in (({"RETRYS": 1}, "no option 'retrys'"), ({"RETRIES": -1}, "retries=-1")):
            with with_options(**options), self.assertRaisesRegex(ImproperlyConfigured, text):
                tasks.echo.enqueue()

    def test_only_declared_functions_run(self):
        def enqueue(path):
            call = {"function": path, "args": [], "kwargs": {}, "backend": "default", "queue": "default", "run_after": None}
            return api.default_task_backend._queue("default").enqueue(json.dumps(call).encode())

        late, plain, foreign = map(enqueue, ("shop.late.found", "shop.tasks.undeclared", "this.task"))
        with self.assertRaisesRegex(Exception, f"{RejectRecord.__name__}.*not declared as a task"):
            plain.result(60)
        wait_for_tasks(cluster, 60)
        assert api.default_task_backend.get_result(late.id).return_value == "found"
        assert "this" not in sys.modules and foreign.status() in ("delayed", "waiting", "running"), "it waits for a newer worker"

    def test_a_task_waits_for_its_function_at_no_cost(self):
        call = {"function": "shop.tasks.deployed", "args": [], "kwargs": {}, "backend": "default", "queue": "default", "run_after": None}
        with self.assertLogs("coterie", "WARNING") as logged:
            waiting = api.default_task_backend._queue("default").enqueue(json.dumps(call).encode())
            wait_for_tasks(cluster, 60)
            logs.backlog.drain(60)
        assert "has no task 'shop.tasks.deployed'" in logged.output[0]
        with mock.patch.object(tasks, "deployed", tasks.echo, create=True):
            wait_for_tasks(cluster, 60, delayed=True)
            result = api.default_task_backend.get_result(waiting.id)
        assert (result.status, result.attempts, result.errors) == ("SUCCESSFUL", 1, [])

    def test_a_failed_hook_is_the_error_of_its_task(self):
        tasks.tenant.set("unknown")
        self.addCleanup(tasks.tenant.set, "")
        result = finished(tasks.whose.enqueue())
        assert (result.status, [error.exception_class for error in result.errors]) == ("FAILED", [HookFailed])

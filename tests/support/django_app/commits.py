"""Tests of a project that enqueues inside transactions."""

import asyncio
import contextlib
from unittest import mock

from asgiref.sync import async_to_sync
from django.contrib.auth.models import Group
from django.core.exceptions import ImproperlyConfigured
from django.db import IntegrityError, connection, transaction
from django.test import TestCase, TransactionTestCase, override_settings

from coterie import BatchFailed, IdConflict, InvalidRequest, NoQuorum, PayloadTooLarge, UnknownTask
from coterie.django import cluster
from coterie.testing import run_delayed_tasks, wait_for_tasks

from . import tasks
from .backend import with_options
from .compat import exceptions, signals


class Failure(Exception):
    pass


def fail():
    raise Failure


@contextlib.contextmanager
def rolled_back(using=None):
    with contextlib.suppress(Failure), transaction.atomic(using):
        yield
        fail()


class Observing:
    databases = frozenset({"default", "other"})

    def setUp(self):
        self.sent = []
        signals.task_enqueued.connect(self.note)
        self.addCleanup(signals.task_enqueued.disconnect, self.note)

    def note(self, task_result, **_):
        self.sent.append(task_result.args[0] if task_result.args else task_result.id)

    def stored(self, *results):
        """Return whether the cluster has each task. Unlike a question about a task, this sends none."""
        with mock.patch("coterie.taskqueue.tasks.deferred.find", return_value=None):
            return [self.knows(result.id) for result in results]

    def knows(self, task_id):
        with contextlib.suppress(UnknownTask):
            return bool(cluster.task_result(task_id).status())
        return False


class Commits(Observing, TransactionTestCase):
    def test_a_task_sees_all_that_its_transaction_wrote(self):
        with transaction.atomic():
            result = tasks.groups.enqueue()
            assert (result.status, self.stored(result), self.sent) == ("READY", [False], [])
            Group.objects.create(name="staff")
            with self.assertRaises(PayloadTooLarge):
                tasks.echo.enqueue("x" * 600_000)
        assert (self.stored(result), self.sent) == ([True], [result.id])
        wait_for_tasks(cluster, 60)
        assert tasks.groups.get_result(result.id).return_value == ["staff"]

    def test_a_rollback_drops_the_tasks_of_its_block(self):
        with transaction.atomic():
            before = tasks.echo.enqueue("before")
            with rolled_back():
                with transaction.atomic():
                    inner = tasks.echo.enqueue("inner")
                native = tasks.patient.enqueue("native")
            self.assertRaises(exceptions.TaskResultDoesNotExist, inner.refresh)
            after = tasks.echo.enqueue("after")
        with rolled_back():
            outer = tasks.echo.enqueue("outer")
        wait_for_tasks(cluster, 60)
        assert self.stored(before, inner, native, after, outer) == [True, False, False, True, False]
        assert self.sent == ["before", "after"]
        self.assertRaisesRegex(UnknownTask, "rolled back", native.result, 60)

    def test_a_task_waits_for_every_database(self):
        with transaction.atomic("other"):
            alone = tasks.echo.enqueue()
            with transaction.atomic():
                both = tasks.echo.enqueue()
            assert self.stored(alone, both) == [False, False]
        assert self.stored(alone, both) == [True, True]
        with rolled_back(), transaction.atomic("other"):
            first = tasks.echo.enqueue()
        with transaction.atomic(), rolled_back("other"):
            second = tasks.echo.enqueue()
        wait_for_tasks(cluster, 60)
        assert self.stored(first, second) == [False, False]

    def test_tasks_keep_their_place_among_callbacks_and_survive_one_that_raises(self):
        with self.assertRaises(Failure), transaction.atomic():
            tasks.echo.enqueue(1)
            transaction.on_commit(lambda: tasks.echo.enqueue(2))
            tasks.echo.enqueue(3)
            transaction.on_commit(fail)
            last = tasks.echo.enqueue(4)
        assert (self.sent, self.stored(last)) == ([1, 2, 3, 4], [True])

    def test_asking_about_a_task_does_not_send_it(self):
        with rolled_back():
            asked, native = tasks.echo.enqueue(1), tasks.patient.using(key="k").enqueue("a")
            later = tasks.patient.using(delay="1h", id="later").enqueue("a")
            asked.refresh()
            assert (asked.status, asked.args, native.status(), native.progress()) == ("READY", [1], "waiting", None)
            assert cluster.task_result("later").status() == async_to_sync(later.astatus)() == "delayed"
            self.assertRaisesRegex(InvalidRequest, "after the atomic block", native.result)
            self.assertRaisesRegex(InvalidRequest, "after the atomic block", async_to_sync(native.aresult))
            assert tasks.patient.using(key="k").enqueue("b").cancel()
        assert (self.stored(asked, native, later), self.sent) == ([False] * 3, [])

    def test_waiting_for_all_tasks_sends_them(self):
        with transaction.atomic():
            result = tasks.echo.enqueue(2)
            wait_for_tasks(cluster, 60)
            assert tasks.echo.get_result(result.id).return_value == [[2], {}]
        assert self.sent == [2]

    def test_waiting_leaves_the_transaction_of_a_running_task_alone(self):
        tasks.entered.clear()
        tasks.release.clear()
        self.addCleanup(tasks.release.set)
        tasks.enqueue_and_roll_back.enqueue()
        assert tasks.entered.wait(60)
        self.assertRaises(TimeoutError, wait_for_tasks, cluster, 0)
        tasks.release.set()
        wait_for_tasks(cluster, 60)
        self.assertRaises(UnknownTask, cluster.task_result("undone").status)

    def test_the_options_of_backend_project_and_task(self):
        def sent_at_once():
            with transaction.atomic():
                return self.stored(*(task.enqueue("a") for task in (tasks.echo, tasks.native, tasks.patient, tasks.hasty)))

        assert sent_at_once() == [False, False, False, True]
        with override_settings(COTERIE={"ON_COMMIT": False}):
            assert sent_at_once() == [False, True, False, True]
        with with_options(ON_COMMIT=False):
            assert sent_at_once() == [True, False, False, True]
        with override_settings(TASKS={"default": {"BACKEND": "coterie.django.TaskBackend", "ENQUEUE_ON_COMMIT": False}}):
            assert sent_at_once() == [True, False, False, True]
        with with_options(ON_COMMIT="no"), self.assertRaisesRegex(ImproperlyConfigured, "True or False, got 'no'"):
            tasks.echo.enqueue()

    def test_a_coroutine_joins_the_transaction_of_its_caller(self):
        async def enqueue():
            return await tasks.echo.aenqueue(), await tasks.patient.aenqueue("a"), await tasks.native.aenqueue("a")

        for run in (async_to_sync(enqueue), lambda: asyncio.run(enqueue())):
            with transaction.atomic():
                results = run()
                assert self.stored(*results) == [False] * 3
            assert self.stored(*results, *run()) == [True] * 6

    def test_a_request_with_atomic_requests(self):
        with mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True):
            self.client.get("/groups/staff")
            wait_for_tasks(cluster, 60)
            with self.assertLogs("django.request"), self.assertRaises(IntegrityError):
                self.client.get("/groups/staff")
        wait_for_tasks(cluster, 60)
        assert [tasks.groups.get_result(each).return_value for each in self.sent] == [["staff"]]

    def test_a_batch_and_a_transaction_both_hold_a_task(self):
        with cluster.batch():
            with transaction.atomic():
                kept = tasks.echo.enqueue("kept")
            with rolled_back():
                dropped = tasks.echo.enqueue("dropped")
            assert self.stored(kept) == [False]
        assert (self.stored(kept, dropped), self.sent) == ([True, False], ["kept"])

    def test_without_autocommit_a_task_is_sent_at_once(self):
        transaction.set_autocommit(False)
        self.addCleanup(transaction.set_autocommit, True)
        self.addCleanup(transaction.rollback)
        with transaction.atomic():
            assert self.stored(tasks.echo.enqueue()) == [True]

    def test_a_task_that_is_lost_after_the_commit_raises_once_the_other_callbacks_have_run(self):
        cluster.start()
        broken = mock.patch.object(type(cluster), "ref", mock.PropertyMock(side_effect=NoQuorum("no leader")))
        with self.assertRaises(BatchFailed) as raised, transaction.atomic():
            Group.objects.create(name="staff")
            transaction.on_commit(broken.start)
            results = tasks.echo.enqueue(), tasks.patient.enqueue("a")
            transaction.on_commit(broken.stop)
            last = tasks.echo.enqueue("last")
        error = raised.exception
        for name, result in zip(("shop.tasks.echo", "patient"), results, strict=True):
            assert f"{name} ({result.id}) is lost: its transaction has committed" in str(error), error
        assert (error.stored, error.uncertain, error.not_stored) == ([last.id], [], [result.id for result in results])
        assert isinstance(error.__cause__, NoQuorum)
        assert (self.sent, Group.objects.count()) == (["last"], 1)
        self.assertRaises(NoQuorum, results[1].result, 60)

    def test_a_loss_is_logged_if_a_callback_raises_too(self):
        cluster.start()
        broken = mock.patch.object(type(cluster), "ref", mock.PropertyMock(side_effect=NoQuorum("no leader")))
        with self.assertLogs("coterie.django", "ERROR") as logged, self.assertRaises(Failure), broken, transaction.atomic():
            result = tasks.echo.enqueue()
            transaction.on_commit(fail)
        assert f"({result.id}) is lost" in logged.output[0]

    def test_a_conflict_of_ids_raises_its_own_error_after_the_commit(self):
        tasks.patient.using(id="taken").enqueue("a")
        with self.assertRaisesRegex(IdConflict, "has committed"), transaction.atomic():
            tasks.native.using(id="taken").enqueue("b")
            other = tasks.native.enqueue("c")
        assert self.stored(other) == [True]

    def test_a_task_whose_sending_is_interrupted_is_named(self):
        cluster.start()
        interrupted = mock.patch.object(type(cluster), "ref", mock.PropertyMock(side_effect=SystemExit))
        with self.assertLogs("coterie.django", "ERROR") as logged, self.assertRaises(SystemExit), interrupted, transaction.atomic():
            result = tasks.echo.enqueue()
        (line,) = logged.output
        assert f"shop.tasks.echo ({result.id}) may be lost" in line and "may still arrive" in line


class InTheTransactionOfATest(Observing, TestCase):
    @classmethod
    def setUpTestData(cls):
        tasks.echo.enqueue("of the class")

    def test_a_task_runs_only_if_the_test_waits_for_it(self):
        result = tasks.echo.enqueue(1)
        assert self.stored(result) == [False]
        wait_for_tasks(cluster, 60)
        assert (tasks.echo.get_result(result.id).status, self.sent) == ("SUCCESSFUL", [1])

    def test_asking_sends_a_task(self):
        with transaction.atomic():
            assert tasks.patient.enqueue("inside").result(60) == "inside"
            result = tasks.native.enqueue("a")
        assert self.stored(result) == [False]
        result.status()
        assert self.stored(result) == [True]

    def test_running_delayed_tasks_sends_them(self):
        later = tasks.patient.using(delay="1h").enqueue("later")
        assert run_delayed_tasks(cluster) == 1
        assert later.result(60) == "later"

    def test_captured_callbacks_send_it(self):
        with self.captureOnCommitCallbacks(execute=True):
            result = tasks.echo.enqueue(1)
        assert (self.stored(result), self.sent) == ([True], [1])

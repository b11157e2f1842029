"""Tests of a project that calls actors inside transactions."""

from unittest import mock

from asgiref.sync import async_to_sync, sync_to_async
from django.db import transaction
from django.test import TestCase, TransactionTestCase

from coterie import AsyncActorAddress, AsyncClusterActor, BatchFailed, ClusterActor, HandlerFailed, Indeterminate, InvalidRequest
from coterie.django import cluster
from coterie.sdk import actor_call
from coterie.testing import LocalActor

from .commits import Failure, fail, rolled_back


class Notes(ClusterActor[list[str]]):
    def add(self, words: list[str]) -> None:
        self.state += words

    def read(self) -> list[str]:
        return self.state


def write_atomically() -> None:
    with transaction.atomic():
        pass


class Invoices(ClusterActor[None]):
    def outside(self) -> None:
        self.node.step("write", write_atomically)

    def inside(self) -> None:
        with transaction.atomic():
            self.node.step("first", int)
            self.node.step("second", int)


class AsyncInvoices(AsyncClusterActor[None]):
    async def outside(self) -> None:
        await sync_to_async(write_atomically)()
        await self.node.step("write", sync_to_async(write_atomically))

    async def entered(self) -> None:
        block = transaction.atomic()
        await sync_to_async(block.__enter__)()
        try:
            await self.node.step("write", int)
        finally:
            await sync_to_async(block.__exit__)(None, None, None)

    async def nested(self) -> None:
        async def write() -> None:
            await self.node.step("write", int)

        await sync_to_async(transaction.atomic(async_to_sync(write)))()


class WithNotes:
    databases = frozenset({"default", "other"})

    def setUp(self):
        cluster.register(Notes, name=self._testMethodName, each="key")
        self.plain = cluster.actor_named(self._testMethodName, Notes, key=1)
        self.waiting = self.plain.using(on_commit=True).using(timeout=60)
        self.warning = self.enterContext(mock.patch.object(actor_call, "LOG")).warning

    def read(self):
        return self.plain.using(on_commit=False, timeout=60).ask(Notes.read)


class Tells(WithNotes, TransactionTestCase):
    def test_only_committed_tells_arrive(self):
        words = ["first"]
        with self.assertRaises(Failure), transaction.atomic():
            transaction.on_commit(fail)
            self.waiting.tell(Notes.add, words)
            words.clear()
            with rolled_back():
                self.waiting.tell(Notes.add, ["undone"])
            with self.assertRaises(TypeError):
                self.waiting.tell(Notes.add)
            with self.assertRaisesRegex(InvalidRequest, "on_commit=False"):
                self.waiting.ask(Notes.read)
            self.waiting.tell(Notes.add, ["second"])
            assert self.read() == []
        self.waiting.tell(Notes.add, ["outside"])
        assert self.read() == ["first", "second", "outside"]
        self.warning.assert_not_called()

    def test_a_tell_waits_for_each_database(self):
        with rolled_back(), transaction.atomic("other"):
            self.waiting.tell(Notes.add, ["outer"])
        with transaction.atomic(), rolled_back("other"):
            self.waiting.tell(Notes.add, ["inner"])
        with transaction.atomic(), transaction.atomic("other"):
            self.waiting.tell(Notes.add, ["both"])
        assert self.read() == ["both"]

    def test_a_coroutine_joins_the_transaction_of_its_caller(self):
        tell = async_to_sync(AsyncActorAddress(lambda: cluster.ref, self.plain.name, Notes, 60, 1).using(on_commit=True).tell)
        with rolled_back():
            tell(Notes.add, ["undone"])
        with transaction.atomic():
            tell(Notes.add, ["kept"])
        assert self.read() == ["kept"]

    def test_a_blocking_tell_in_a_coroutine_is_refused(self):
        async def tell():
            with self.assertRaisesRegex(InvalidRequest, "sync_to_async"):
                self.waiting.tell(Notes.add, ["refused"])
            await sync_to_async(self.waiting.tell)(Notes.add, ["undone"])

        with rolled_back():
            async_to_sync(tell)()
        assert self.read() == []

    def test_a_lost_tell_raises_and_the_others_arrive(self):
        with self.assertRaisesRegex(BatchFailed, "'nobody' is lost"), transaction.atomic():
            cluster.actor_named("nobody").using(on_commit=True).tell(1)
            self.waiting.tell(Notes.add, ["kept"])
        assert self.read() == ["kept"]

    def test_an_uncertain_tell_is_named_and_needs_a_check_before_a_repeat(self):
        uncertain = mock.patch.object(type(self.waiting), "_submit", side_effect=Indeterminate("no answer"))
        with self.assertRaises(BatchFailed) as raised, uncertain, transaction.atomic():
            self.waiting.using(message_id="note-7").tell(Notes.add, ["private"])
        assert raised.exception.uncertain == ["note-7"]
        line = str(raised.exception)
        assert "a tell of 'add()' with the id 'note-7' to" in line and "may be lost" in line and "may still arrive" in line
        assert "Send it again" not in line and "private" not in line

    def test_a_tell_that_does_not_choose_raises_and_an_ask_warns(self):
        with self.settings(COTERIE={"ON_COMMIT": True}), rolled_back():
            with self.assertRaisesRegex(InvalidRequest, "on_commit=True"):
                self.plain.tell(Notes.add, ["refused"])
            self.plain.using(on_commit=False).tell(Notes.add, ["at once"])
            assert self.plain.ask(Notes.read) == ["at once"]
        self.warning.assert_called_once()

    def test_a_step_inside_atomic_is_refused(self):
        for cls, method in (Invoices, Invoices.inside), (AsyncInvoices, AsyncInvoices.entered), (AsyncInvoices, AsyncInvoices.nested):
            cluster.register(cls, name=method.__name__, each="key")
            address = cluster.actor_named(method.__name__, cls, key=1).using(timeout=60)
            address.ask(cls.outside)
            with self.assertRaisesRegex(HandlerFailed, "the step '(first|write)' inside an atomic block"):
                address.ask(method)


class InTestCase(WithNotes, TestCase):
    def test_its_transaction_is_no_risk_for_a_step(self):
        with LocalActor(Invoices) as invoices:
            invoices.ask(Invoices.outside)
            with self.assertRaisesRegex(InvalidRequest, "inside an atomic block"):
                invoices.ask(Invoices.inside)

    def test_its_transaction_causes_no_warning(self):
        with self.captureOnCommitCallbacks(execute=True):
            self.waiting.tell(Notes.add, ["later"])
            self.plain.tell(Notes.add, ["at once"])
        assert self.read() == ["at once", "later"]
        self.warning.assert_not_called()

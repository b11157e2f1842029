"""Inspects and repairs actors from Python, as `coterie actors` does."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Iterator
from datetime import datetime
from typing import TYPE_CHECKING, TypeVar
from uuid import UUID

from coterie.actors.errors import CoterieError, InvalidRequest
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.messages import Request
from coterie.actors.messages.fields import as_handler_name, as_id
from coterie.actors.messages.requests import Operate
from coterie.actors.runtime.durations import Duration, seconds
from coterie.durable.encoding.names import check_key
from coterie.node.operations import actor_calls
from coterie.node.operations.actor_calls import Call, Calls, Document, Progress
from coterie.sdk.futures import resolved
from coterie.sdk.link import Link
from coterie.state.messages import request
from coterie.transport.state_json import state_from_json

if TYPE_CHECKING:
    from coterie.node.operations.key_import import ImportResult, Source

T = TypeVar("T")
Key = str | int | UUID


class _Operator:
    def __init__(self, link: Callable[[], Link], name: str | int | UUID, timeout: Duration | None) -> None:
        self._link = link
        self._name = as_handler_name(name)
        self._timeout = timeout

    def _request(self, call: Call) -> Operate:
        try:
            fields = json.dumps({"actor": self._name, **call.fields})
        except TypeError as error:
            raise InvalidRequest(f"{call.route}: {error}; give names as text, and numbers as int") from None
        return Operate(call.route, fields.encode(), self._timeout)

    def _registration(self, link: Link, error: InvalidRequest) -> Request[object]:
        """Return the request that creates a decorated class's mailbox.

        Raises `error` if it has another cause.
        """
        with IMPORTING:
            from coterie.durable.caller.sending import declaration
            from coterie.state.durable.replies import unknown_actor

        command = declaration(link, self._name or "")
        if command is None or str(error) != unknown_actor(command.actor):
            raise error
        return request(command, None if self._timeout is None else seconds(self._timeout))

    def _send(self, call: Call) -> Document:
        link = self._link()
        try:
            encoded = link.ask(self._request(call))
        except InvalidRequest as error:
            link.ask(self._registration(link, error))
            encoded = link.ask(self._request(call))
        answer: Document = json.loads(encoded)
        return answer

    def _pages(self, prefix: str) -> Iterator[list[bytes]]:
        with IMPORTING:  # it takes long, and few programs need it
            from coterie.node.operations.key_export import Export

        def get(route: str, /, **fields: str) -> Document:
            return self._send(Call(route, fields))

        export = Export(get)
        yield from export.pages(prefix)
        export.check()

    def _import(self, source: Source, overwrite: bool, drop_rows: bool) -> ImportResult:
        with IMPORTING:
            from coterie.node.operations.key_import import import_keys

        return import_keys(lambda fields: self._send(Call("import-keys", fields)), source, overwrite, drop_rows)


class ActorOperator(_Operator):
    """The commands of `coterie actors` for one actor, or one class with keys.

    Get it from `Cluster.actor_operator`. Answers are dicts with the fields of the management API. A client needs the role `operate`.
    """

    def letters(self, *, key: Key | None = None, method: str | None = None, after: int = 0, limit: int = 100) -> Document:
        """Return the open letters that match, oldest first.

        The answer has `letters`, the `total` of all open ones, and in `next` the `after` of the next page.
        """
        return self._run(actor_calls.letters(_key(key), method, after, limit))

    def requeue(
        self, *, key: Key | None = None, method: str | None = None, afresh: bool = False, progress: Progress | None = None
    ) -> Document:
        """Requeue the open letters that match, oldest first. It is safe to repeat.

        The answer counts the letters that are `requeued`, closed as `outdated`, and `refused` (see its `notice`).
        `unkept` counts those that only the topic has, which need `Cluster.requeue`.

        Args:
            afresh: Forget their outcomes, so that their asks and steps run again.
            progress: Called after each step, with the letters so far and all that were open.
        """
        return self._run(actor_calls.requeue(_key(key), method, afresh, progress))

    def dismiss(self, *, key: Key | None = None, method: str | None = None, progress: Progress | None = None) -> Document:
        """Close the open letters that match. The answer has their `count`."""
        return self._run(actor_calls.dismiss(_key(key), method, progress))

    def retry(self, *, key: Key | None = None) -> Document:
        """End the pauses of failed messages. The answer counts them in `retried`."""
        return self._run(actor_calls.retry(_key(key)))

    def skip(self, *, key: Key | None = None, message: str | None = None) -> Document:
        """Set the first message aside as a letter, even while it runs.

        The answer has its `method`, and `skipped`: "letter", "ask" (its caller fails), "planned" (for an actor with topics) or None.
        A half-done message adds the names of its steps and asks, as `finishedSteps` and `unfinishedSteps`. Their effects stay.

        Args:
            message: The `id` of a message from `show`. Without it, a repeat after `Indeterminate` may skip a second message.

        Raises:
            InvalidRequest: `message` is not the first one, or the actor has topics.
        """
        return self._run(actor_calls.skip(_key(key), message))

    def cancel(self, *, key: Key | None = None, message_id: str | UUID | None = None, message: str | None = None) -> Document:
        """Cancel a message of an actor. A repeat is safe.

        The answer has the `outcome`: "removed", "requested", "too_late" or "unknown". See `ActorAddress.cancel`.

        Args:
            message_id: The id with which it was sent.
            message: Or else its `id` from `show`, which ticks and all other waiting messages have.
        """
        return self._run(actor_calls.call("cancel-message", key=_key(key), messageId=as_id(message_id), message=message))

    def waits(self, *, key: Key | None = None, after: str | None = None, limit: int = 100) -> Document:
        """Return the open sleeps and waits for signals, with their messages and times.

        The answer has `waits`, the `total` of the whole actor, and in `next` the `after` of the next page.
        """
        return self._run(actor_calls.waits(_key(key), after, limit))

    def signal(
        self,
        name: str,
        value: object,
        *,
        key: Key | None = None,
        message_id: str | UUID | None = None,
        message: str | None = None,
        id: str | UUID = "",  # noqa: A002
    ) -> Document:
        """Give a JSON value to a message's `wait_for`. A repeat is safe.

        The answer has the `outcome`: "stored", "conflict", "too_late" or "unknown". See `ActorAddress.signal`.

        Args:
            message_id: The id with which it was sent.
            message: Or else its id from `waits` or `show`.
            id: Stands for this value among those of its name.
        """
        return self._run(actor_calls.signal(name, _signal_value(value), _key(key), as_id(message_id), message, as_id(id)))

    def paths(self, *, key: Key | None = None, limit: int = 20) -> Document:
        """Return the messages that fail with `PathChanged`, in groups.

        The answer has their `total`, and the `limit` largest groups in `paths`. A group has an `id`, a `count`, some `keys`,
        the path of the `earlier` attempts, and the waits that came `instead`.
        """
        return self._run(actor_calls.paths(_key(key), limit))

    def accept(self, path: str, *, key: Key | None = None) -> Document:
        """Let the messages of one group from `paths` continue on their new path.

        The waits that they have missed keep their effects, so a renamed step runs again. The answer counts the messages in `accepted`.

        Args:
            path: The `id` of the group. A message that has left its path in another way stays as it is.
        """
        return self._run(actor_calls.accept(path, _key(key)))

    def patches(self, patch: str, *, marked: bool = False, key: Key | None = None, limit: int = 100) -> Document:
        """Return the begun messages that have not stored True for a patch.

        The answer has their `total`, and up to `limit` of them in `messages`. Dead letters with stored outcomes count too.

        Args:
            marked: Return those that have stored True instead.
        """
        return self._run(actor_calls.patches(patch, marked, _key(key), limit))

    def pause(self) -> Document:
        """Let no further call begin. Messages and due timers wait."""
        return self._run(actor_calls.call("pause-actor"))

    def resume(self) -> Document:
        """End a pause."""
        return self._run(actor_calls.call("resume-actor"))

    def show(self, *, key: Key | None = None) -> Document:
        """Return the `state` with its `revision`, the `messages`, `timers` and more."""
        return self._run(_show(_key(key)))

    def rows(
        self,
        name: str,
        *,
        key: Key,
        after: int | str | None = None,
        before: int | str | None = None,
        limit: int = 100,
        reverse: bool = False,
    ) -> Document:
        """Return a page of a key's rows with this name: up to 1,000, or about 1 MiB.

        The answer has `items`, each with its `id` and `value`. Pass its `next` as `after`, or with `reverse` as `before`, until it is None.
        """
        return actor_calls.with_values(self._run(actor_calls.rows(name, check_key(key), after, before, limit, reverse)))

    def trim(self, name: str, *, key: Key, after: int | str | None = None, before: int | str | None = None) -> Document:
        """Delete a key's rows with `after < id < before`, even on a full disk.

        It needs at least one bound. The state stays, and a running call of the key begins again. The answer counts the rows in `deleted`.
        """
        return self._run(actor_calls.trim(name, check_key(key), after, before))

    def history(
        self,
        *,
        key: Key | None = None,
        message_id: str | UUID | None = None,
        method: str | None = None,
        outcome: str | None = None,
        suspect: bool = False,
        warned: bool = False,
        had_error: bool = False,
        changed: bool = False,
        min_duration: Duration | None = None,
        contains: str | None = None,
        since: datetime | Duration | None = None,
        until: datetime | Duration | None = None,
        oldest_first: bool = False,
        after: str | None = None,
        limit: int = 100,
    ) -> Document:
        """Return the `records` of finished messages, the latest first.

        Args:
            suspect: Only those that may have repeated an effect, or are half done. They are recorded even without `history`.
            warned: Only the suspect ones about which the status has warned.
            changed: Only those that have changed the state or rows, or may have.
            contains: Text in the key, the message id, the values, the errors or the findings. The answer's `cutValues` counts the
                searched values of which the history has only the beginning.
            since: A `datetime` with its zone, Unix seconds, or an age such as "2h" or a `timedelta`. So is `until`.
            after: The `next` of the previous answer.
        """
        filters = {"key": _key(key), "messageId": as_id(message_id), "method": method, "outcome": outcome, "suspect": suspect}
        filters |= {"warned": warned, "hadError": had_error, "changed": changed, "minDuration": _time(min_duration), "contains": contains}
        return self._run(actor_calls.history(limit, after, since=_time(since), until=_time(until), oldestFirst=oldest_first, **filters))

    def replace(self, state: object, *, key: Key | None = None, if_revision: int | None = None) -> Document:
        """Replace a state by JSON values, in the form that `show` returns.

        Raises:
            RevisionConflict: The state no longer has the revision `if_revision`.
        """
        return self._run(actor_calls.replace(_key(key), *_encoded(state), if_revision))

    def delete(self, *, key: Key | None = None, erase: bool = False, everything: bool = False) -> Document:
        """Delete the state, timers and rows of a key, or else the whole actor.

        A key's half-done message ends too. The answer then has the fields of `skip`, which name its steps.

        Args:
            erase: Also remove the key's letters, its replies, and errors that quote it. Wait until its rows have left the tables.
                With an archive, the answer's `archive` says how long and in which lineages the key stays there.
            everything: Confirms a call without a key, which deletes all states and messages. No process may have the actor.
        """
        return self._run(_delete(_key(key), erase, everything))

    def export_keys(self, prefix: str = "") -> Iterator[str]:
        """Yield a line of JSON for each stored key, and for each of its rows.

        The lines lack waiting messages, including calls that sleep or wait, and their signals.

        Raises:
            Overloaded: After the last line, if a key kept changing its rows. Pause the class, and export again.
        """
        return (line.decode() for page in self._pages(prefix) for line in page)

    def import_keys(self, source: Source, *, overwrite: bool = False, drop_rows: bool = False) -> ImportResult:
        """Load the lines of an export, or the file with this path.

        Args:
            drop_rows: Overwrite a key that has rows even if its line doesn't mention rows. That deletes them.

        Raises:
            InvalidRequest: A line is wrong, so nothing has changed. Or some keys need `drop_rows`, and only the others are imported.
        """
        return self._import(source, overwrite, drop_rows)

    def _run(self, calls: Calls[T]) -> T:
        return actor_calls.run(calls, self._send)


class AsyncActorOperator(_Operator):
    """An `ActorOperator` with coroutines, from `AsyncCluster.actor_operator`."""

    async def letters(self, *, key: Key | None = None, method: str | None = None, after: int = 0, limit: int = 100) -> Document:
        """Return the open letters that match, oldest first."""
        return await self._run(actor_calls.letters(_key(key), method, after, limit))

    async def requeue(
        self, *, key: Key | None = None, method: str | None = None, afresh: bool = False, progress: Progress | None = None
    ) -> Document:
        """Requeue the open letters that match, oldest first. It is safe to repeat."""
        return await self._run(actor_calls.requeue(_key(key), method, afresh, progress))

    async def dismiss(self, *, key: Key | None = None, method: str | None = None, progress: Progress | None = None) -> Document:
        """Close the open letters that match. The answer has their `count`."""
        return await self._run(actor_calls.dismiss(_key(key), method, progress))

    async def retry(self, *, key: Key | None = None) -> Document:
        """End the pauses of failed messages. The answer counts them in `retried`."""
        return await self._run(actor_calls.retry(_key(key)))

    async def skip(self, *, key: Key | None = None, message: str | None = None) -> Document:
        """Set the first message aside as a letter, even while it runs."""
        return await self._run(actor_calls.skip(_key(key), message))

    async def cancel(self, *, key: Key | None = None, message_id: str | UUID | None = None, message: str | None = None) -> Document:
        """Cancel a message of an actor. A repeat is safe."""
        return await self._run(actor_calls.call("cancel-message", key=_key(key), messageId=as_id(message_id), message=message))

    async def waits(self, *, key: Key | None = None, after: str | None = None, limit: int = 100) -> Document:
        """Return the open sleeps and waits for signals, with their messages and times."""
        return await self._run(actor_calls.waits(_key(key), after, limit))

    async def signal(
        self,
        name: str,
        value: object,
        *,
        key: Key | None = None,
        message_id: str | UUID | None = None,
        message: str | None = None,
        id: str | UUID = "",  # noqa: A002
    ) -> Document:
        """Give a JSON value to a message's `wait_for`. A repeat is safe."""
        return await self._run(actor_calls.signal(name, _signal_value(value), _key(key), as_id(message_id), message, as_id(id)))

    async def paths(self, *, key: Key | None = None, limit: int = 20) -> Document:
        """Return the messages that fail with `PathChanged`, in groups."""
        return await self._run(actor_calls.paths(_key(key), limit))

    async def accept(self, path: str, *, key: Key | None = None) -> Document:
        """Let the messages of one group from `paths` continue on their new path."""
        return await self._run(actor_calls.accept(path, _key(key)))

    async def patches(self, patch: str, *, marked: bool = False, key: Key | None = None, limit: int = 100) -> Document:
        """Return the begun messages that have not stored True for a patch."""
        return await self._run(actor_calls.patches(patch, marked, _key(key), limit))

    async def pause(self) -> Document:
        """Let no further call begin. Messages and due timers wait."""
        return await self._run(actor_calls.call("pause-actor"))

    async def resume(self) -> Document:
        """End a pause."""
        return await self._run(actor_calls.call("resume-actor"))

    async def show(self, *, key: Key | None = None) -> Document:
        """Return the `state` with its `revision`, the `messages`, `timers` and more."""
        return await self._run(_show(_key(key)))

    async def rows(
        self,
        name: str,
        *,
        key: Key,
        after: int | str | None = None,
        before: int | str | None = None,
        limit: int = 100,
        reverse: bool = False,
    ) -> Document:
        """Return a page of a key's rows with this name: up to 1,000, or about 1 MiB."""
        return actor_calls.with_values(await self._run(actor_calls.rows(name, check_key(key), after, before, limit, reverse)))

    async def trim(self, name: str, *, key: Key, after: int | str | None = None, before: int | str | None = None) -> Document:
        """Delete a key's rows with `after < id < before`, even on a full disk."""
        return await self._run(actor_calls.trim(name, check_key(key), after, before))

    async def history(
        self,
        *,
        key: Key | None = None,
        message_id: str | UUID | None = None,
        method: str | None = None,
        outcome: str | None = None,
        suspect: bool = False,
        warned: bool = False,
        had_error: bool = False,
        changed: bool = False,
        min_duration: Duration | None = None,
        contains: str | None = None,
        since: datetime | Duration | None = None,
        until: datetime | Duration | None = None,
        oldest_first: bool = False,
        after: str | None = None,
        limit: int = 100,
    ) -> Document:
        """Return the `records` of finished messages, the latest first."""
        filters = {"key": _key(key), "messageId": as_id(message_id), "method": method, "outcome": outcome, "suspect": suspect}
        filters |= {"warned": warned, "hadError": had_error, "changed": changed, "minDuration": _time(min_duration), "contains": contains}
        return await self._run(
            actor_calls.history(limit, after, since=_time(since), until=_time(until), oldestFirst=oldest_first, **filters)
        )

    async def replace(self, state: object, *, key: Key | None = None, if_revision: int | None = None) -> Document:
        """Replace a state by JSON values, in the form that `show` returns."""
        return await self._run(actor_calls.replace(_key(key), *_encoded(state), if_revision))

    async def delete(self, *, key: Key | None = None, erase: bool = False, everything: bool = False) -> Document:
        """Delete the state, timers and rows of a key, or else the whole actor."""
        return await self._run(_delete(_key(key), erase, everything))

    async def export_keys(self, prefix: str = "") -> AsyncIterator[str]:
        """Yield a line of JSON for each stored key, and for each of its rows."""
        pages = self._pages(prefix)
        while (page := await asyncio.to_thread(lambda: next(pages, None))) is not None:
            for line in page:
                yield line.decode()

    async def import_keys(self, source: Source, *, overwrite: bool = False, drop_rows: bool = False) -> ImportResult:
        """Load the lines of an export, or a file. A cancellation doesn't stop it."""
        return await asyncio.to_thread(self._import, source, overwrite, drop_rows)

    async def _ask(self, call: Call) -> bytes:
        link = self._link()
        try:
            return await resolved(link.ask(self._request(call), block=False))
        except InvalidRequest as error:
            await resolved(link.ask(self._registration(link, error), block=False))
            return await resolved(link.ask(self._request(call), block=False))

    async def _run(self, calls: Calls[T]) -> T:
        try:
            call = next(calls)
            while True:
                await asyncio.sleep(call.pause)
                try:
                    answer = await self._ask(call)
                except CoterieError as error:
                    call = calls.throw(error)
                else:
                    call = calls.send(json.loads(answer))
        except StopIteration as end:
            result: T = end.value
            return result


def _time(given: datetime | Duration | None) -> str | None:
    return None if given is None else str(given)


def _key(key: Key | None) -> str | None:
    return None if key is None else check_key(key)


def _show(key: str | None) -> Calls[Document]:
    return actor_calls.with_state((yield from actor_calls.show(key)))


def _encoded(state: object) -> tuple[str, bytes]:
    try:
        return state_from_json(json.dumps(state, ensure_ascii=False, allow_nan=False).encode())
    except (TypeError, ValueError) as error:
        raise InvalidRequest(f"the state is not JSON: {error}; give it in the form that `show` returns") from None


def _signal_value(value: object) -> bytes:
    try:
        return json.dumps(value, ensure_ascii=False, allow_nan=False).encode()
    except (TypeError, ValueError) as error:
        raise InvalidRequest(f"the value is not JSON: {error}; give plain data, or use `signal` of the actor's address") from None


def _delete(key: str | None, erase: bool, everything: bool) -> Calls[Document]:
    if (key is None) != everything:  # a key that is None by mistake must not delete the class
        raise InvalidRequest("delete needs to know what to delete; give either a key or everything=True")
    return actor_calls.delete(key, erase)

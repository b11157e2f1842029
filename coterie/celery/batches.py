"""Lets the messages of a group, of a chord's header or of a batch share commits."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import kombu.exceptions

from coterie.actors.host_process.contexts import BlockVariable
from coterie.celery import continuing, outages, policies
from coterie.queues import Pipeline


class _Shared:
    """The messages of one connection that share commits.

    Other calls of `delay`, such as those of a group's generator, get another connection. So they still wait for their commit.
    """

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self.pipeline: Pipeline | None = None
        self.policy: dict[str, Any] | None = None  # of the first message

    def flush(self) -> None:
        if self.pipeline is not None:
            continuing.call(self.pipeline.flush, outages.send)


_current: Final = BlockVariable[_Shared]("coterie_shared_commits")


def pipeline_of(connection: Any) -> Pipeline | None:
    """Return the pipeline for a message, or None if it must wait for its commit."""
    shared = _current.get()
    if shared is None or shared.connection is not connection:
        return None
    if shared.pipeline is None:
        shared.policy = policies.arguments_of_caller()
        shared.pipeline = Pipeline()
    return shared.pipeline


@contextlib.contextmanager
def _sharing(connection: Any) -> Iterator[_Shared]:
    shared = _Shared(connection)
    try:
        with _current.holding(shared):
            yield shared
    except Exception:
        if shared.pipeline is not None:  # as on Redis, the messages before the error are sent
            shared.pipeline.wait()
        raise
    finally:
        shared.connection = None  # for threads that have inherited the context


def send_group[T](send: Callable[[], Iterable[T]], producer: Any) -> list[T]:
    """Return the results of `send` when all messages of `producer` are stored."""
    outer = _current.get()
    if outer is not None and outer.connection is producer.connection:  # the outer group waits for these too
        return list(send())
    with _sharing(producer.connection) as shared:
        results = list(send())
    with outages.raising():
        flush = shared.flush if shared.policy is None else producer.connection.ensure(producer, shared.flush, **shared.policy)
        flush()
    return results


class PublishBatch:
    """Holds the messages of kombu's `Producer.batch` until `flush`."""

    def __init__(self, channel: Any, max_size: int) -> None:
        self.channel = channel
        self._connection = channel.connection.client
        self._max_size = max_size
        self._held: list[Callable[[], None]] = []

    def publish(self, message: dict[str, Any], exchange: str, routing_key: str, **_: Any) -> None:
        self._held.append(self.channel.checked_publish(message, exchange, routing_key))
        if len(self._held) >= self._max_size:
            self.flush()

    def flush(self) -> None:
        """Send the messages. Raises kombu's BatchPublishError, which it doesn't retry."""
        held, self._held = self._held, []
        with outages.raising(kombu.exceptions.BatchPublishError), _sharing(self._connection) as shared:
            for publish in held:
                publish()
            shared.flush()

    def discard(self) -> None:
        self._held.clear()

    close = discard

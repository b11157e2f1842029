"""Publishes that arrive together from another process, and are handled in bulk.

The service's process imports this module too.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from coterie.actors.messages import Publish
from coterie.actors.runtime import LightFuture


class PublishRun:
    """Publishes of one topic, with default options, that a process sent together.

    The sender's future is a `RunReply`, in which `numbers` identify the publishes.
    """

    __slots__ = ("accepted", "class_names", "data", "numbers", "topic")

    def __init__(
        self, topic: str, numbers: Sequence[int], data: Sequence[bytes], class_names: Sequence[str] = (), accepted: bool = False
    ) -> None:
        self.topic, self.numbers, self.data = topic, numbers, data
        self.class_names = class_names
        self.accepted = accepted

    def each(self) -> Iterator[tuple[int, Publish]]:
        """Yield the single publishes with their numbers."""
        for number, data, name in zip(self.numbers, self.data, self.class_names or [""] * len(self.data), strict=True):
            yield number, Publish(self.topic, data, class_name=name, accepted=self.accepted)


class RunReply(LightFuture):
    """Answers the publishes of a `PublishRun`. `fail` answers all of them."""

    __slots__ = ()

    def of(self, number: int) -> LightFuture:
        """Return a future for one publish."""
        raise NotImplementedError

    def published(self, numbers: Sequence[int], topic: str, first_seq: int, index: int) -> None:
        """Answer publishes that got consecutive sequence numbers."""
        raise NotImplementedError

"""Measures how long messages wait in the inbox of each actor.

The supervisor regularly asks each actor for an attribute, which pykka answers by itself. The time until the answer arrives is the age of
the inbox. Without an answer, the age grows, so a hanging actor is visible. Timestamps on messages would add work for each message, and
would not show a hanging actor.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

import attrs
import pykka
from prometheus_client.core import Metric
from prometheus_client.registry import Collector
from pykka.messages import ProxyGetAttr

from coterie.node.metrics.views import gauge_family

_QUESTION: Final = ProxyGetAttr(attr_path=("actor_urn",))


@attrs.define(eq=False)
class _Sample:
    """The latest sample of one actor."""

    concern: str
    ref: Any
    sent: float | None = None  # The sample was sent at this time. The field is None once the actor has answered.
    age: float | None = None  # The last answer took this many seconds.


class Inboxes(Collector):
    """Measures the depth and age of the inboxes.

    If several actors have the same concern, the metrics show the highest value.

    Args:
        sampler: The `concern` of the actor that calls `sample`. If a call is overdue, the delay counts as the age of this actor's inbox.
        every: Seconds between two calls of `sample`.
    """

    def __init__(self, sampler: str, every: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._sampler, self._every, self._clock = sampler, every, clock
        # This dict maps an actor's urn to its sample. It is replaced and never changed, so readers need no lock.
        self._samples: dict[str, _Sample] = {}
        self._due: float | None = None

    def sample(self, actors: Iterable[tuple[str, pykka.ActorRef[Any]]]) -> None:
        """Sample `actors`, given as (concern, reference), and forget all others.

        Skips an actor whose last answer is still missing.
        """
        self._samples = {ref.actor_urn: self._samples.get(ref.actor_urn) or _Sample(concern, ref) for concern, ref in actors}
        for sample in self._samples.values():
            if sample.sent is None:
                sample.sent = sent = self._clock()
                asked: Any = sample.ref.ask(_QUESTION, block=False)
                asked.on_done(partial(self._answered, sample, sent))
        self._due = self._clock() + self._every

    def _answered(self, sample: _Sample, sent: float) -> None:
        sample.age, sample.sent = self._clock() - sent, None

    def ages(self) -> dict[str, float]:
        """Return {concern: age in seconds}."""
        now = self._clock()
        ages: dict[str, float] = {}
        for sample in self._samples.values():
            sent, age = sample.sent, sample.age
            if sent is not None:
                age = max(age or 0.0, now - sent)
            if age is not None:
                ages[sample.concern] = max(age, ages.get(sample.concern, 0.0))
        if self._due is not None and now > self._due:
            ages[self._sampler] = max(now - self._due, ages.get(self._sampler, 0.0))
        return ages

    def depths(self) -> dict[str, int]:
        """Return {concern: number of waiting messages}."""
        depths: dict[str, int] = {}
        for sample in self._samples.values():
            depths[sample.concern] = max(sample.ref.actor_inbox.qsize(), depths.get(sample.concern, 0))
        return depths

    def collect(self) -> Iterable[Metric]:
        yield gauge_family("coterie_inbox_depth", "Messages that wait for an actor", ["concern"], self.depths())
        yield gauge_family("coterie_inbox_age_seconds", "Time that the latest sample waited for an actor", ["concern"], self.ages())

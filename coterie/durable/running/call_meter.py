"""Counts the calls of one tenure, and reports them to the cluster.

A report that fails is not repeated, because it may have counted. Without calls, only the list of methods is sent, once.
"""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections import defaultdict
from time import perf_counter
from typing import Final

from coterie.actors.messages import Applied
from coterie.actors.runtime import LightFuture, clock
from coterie.durable.encoding.methods import methods_of
from coterie.durable.running.engine import Engine
from coterie.proto.record_batch import CLASS_HEADER
from coterie.state.durable.calls import BOUNDS, MAX_LISTED, MAX_METHOD, OTHERS, ReportCalls, Tally
from coterie.state.durable.messages import METHOD, Message
from coterie.state.messages import request

EVERY: Final = 1.0  # This many seconds pass between two reports.
TIMEOUT: Final = 5.0  # A report waits this many seconds for the cluster's answer.


class CallMeter:
    """Any thread may call `count`. All else runs in the engine's thread."""

    def __init__(self, name: str, cls: type, lock: str, token: int, engine: Engine) -> None:
        self._name = name
        self._lock = lock
        self._token = token
        self._engine = engine
        methods = [method for method in methods_of(cls) if len(method) <= MAX_METHOD]
        self._by_label = {method + METHOD: method for method in methods[:MAX_LISTED]}
        # These method names have yet to be reported. A list that is too long is not sent at all, since a partial list would cause false
        # warnings.
        self._unlisted = methods if len(methods) <= MAX_LISTED else None
        self._is_closed = False
        self._mutex = threading.Lock()  # The mutex guards `_tallies` and `_is_planned`.
        self._tallies: defaultdict[str, Tally] = defaultdict(Tally.empty)
        self._is_planned = False

    def count(self, message: Message, outcome: int, began: float) -> None:
        """Count a call that ends now. `began` is a time of `perf_counter`."""
        seconds = perf_counter() - began
        label = message.headers.get(CLASS_HEADER, "") if message.headers and not message.topic else ""
        # All unknown methods are counted under one name, so that senders can't add labels to the metrics.
        method = self._by_label.get(label) or (OTHERS if label.endswith(METHOD) else "on_receive")
        with self._mutex:
            tally = self._tallies[method]
            tally.outcomes[outcome] += 1
            tally.buckets[bisect_left(BOUNDS, seconds)] += 1
            tally.seconds += seconds if seconds > 0 else 0.0  # The duration can be negative if the application's tests move the clock.
        if not self._is_planned:
            self._plan()

    def _plan(self) -> None:
        with self._mutex:
            if self._is_planned or self._is_closed:
                return
            self._is_planned = True
        self._engine.at(clock.now() + EVERY, self.report)

    def report(self) -> None:
        self._is_planned = False
        with self._mutex:
            tallies = dict(self._tallies)
            self._tallies.clear()
        if tallies or self._unlisted is not None:
            command = ReportCalls(self._name, self._lock, self._token, tallies, self._unlisted)
            self._engine.ask_node(request(command, TIMEOUT), self._reported)

    def _reported(self, answer: LightFuture[Applied]) -> None:
        if answer.error is None:
            self._unlisted = None
        elif self._unlisted is not None:
            self._plan()

    def close(self) -> None:
        """Send the last report."""
        self._is_closed = True
        self._unlisted = None
        self.report()

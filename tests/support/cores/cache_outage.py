"""A caller of the cache during an outage, in virtual time."""

from __future__ import annotations

import pytest

from coterie import DeadlineExceeded
from coterie.mesh.cache import messages as wire
from coterie.mesh.cache.calls import Caller

NO_LEADER = wire.refusal(wire.NO_LEADER, "no leader")


class Outage:
    """A caller whose attempts all get the same answer, in virtual time."""

    def __init__(self, answer) -> None:
        self.now, self.answer = 100.0, answer
        self.caller = Caller(1, lambda: self.now)

    def seconds(self, steps, result) -> float:
        began, answer = self.now, None
        with pytest.raises(StopIteration if isinstance(result, list) else result) as end:
            while True:
                step = steps.send(answer)
                answer = None if isinstance(step, float) else self.answer
                self.now += step if answer is None else step.timeout if isinstance(answer, DeadlineExceeded) else 0.0
        assert not isinstance(result, list) or end.value.value == result
        return self.now - began

    def get(self) -> float:
        return self.seconds(self.caller.get("c", [b"k"]), [None])

    def delete(self, error) -> float:
        return self.seconds(self.caller.change(wire.Operation(wire.DELETE, "c", [b"k"]), 5.0), error)

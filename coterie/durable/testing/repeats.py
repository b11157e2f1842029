"""Chooses the message that a test runs again or cancels."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from coterie.actors.errors import InvalidRequest
from coterie.durable.turns.asks import Beginning, StepStart
from coterie.state.durable.messages import method_in

Point = str | int | Callable[..., object]


class Points:
    """Follows the asks and steps of all actors during a `with` block.

    Args:
        method: The name of the helper's method that begins the block.
        missed: The consequence if no message reaches the point.
    """

    def __init__(self, method: str, missed: str) -> None:
        self._method = method
        self._missed = missed
        # The point is the description or the number of the chosen ask or step. It is None outside a `with` block.
        self._point: str | int | None = None
        self._seen: list[str] = []  # This list describes the asks and steps that have completed, up to the point.
        self._is_reached = False

    @contextlib.contextmanager
    def after(self, point: Point) -> Iterator[None]:
        if self._point is not None:
            raise InvalidRequest(f"blocks of {self._method} can't be nested; use one for each message")
        if isinstance(point, str):
            self._point = f"the step {point!r}"
        elif type(point) is int and point > 0:
            self._point = point
        elif callable(point) and hasattr(point, "__name__") and not isinstance(point, type):
            self._point = f"an ask of {point.__name__}"
        else:
            raise InvalidRequest(f"{self._method} has got {point!r:.80}; pass the name of a step, a method, or a number from 1")
        self._seen = []
        self._is_reached = False
        try:
            yield
        except Exception:
            self._check()  # The check also runs after an error, since the test may expect that error, which must not hide a missed point.
            raise
        else:
            self._check()
        finally:
            self._point = None

    def _check(self) -> None:
        if not self._is_reached:
            point = f"ask or step number {self._point}" if isinstance(self._point, int) else self._point
            raise AssertionError(f"no message has completed {point}, so {self._missed}; completed: {', '.join(self._seen) or 'none':.1000}")

    def is_point(self, wait: Beginning) -> bool:
        """Note a completed ask or step. Returns whether it is the point."""
        if self._point is None or self._is_reached:
            return False
        if isinstance(wait, StepStart):
            self._seen.append(f"the step {wait.name!r}")
        else:
            self._seen.append(f"an ask of {method_in(wait.ask.mail.headers) or 'on_receive'}")
        self._is_reached = self._point in (self._seen[-1], len(self._seen))
        return self._is_reached

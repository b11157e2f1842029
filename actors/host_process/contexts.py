"""Sets context variables for a block, without ever setting one in a finalizer.

The garbage collector closes a dropped coroutine or generator in whichever context happens to run, and its blocks end with GeneratorExit.
A change of a variable there would reach unrelated code.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar, Token
from dataclasses import dataclass


def restore[T](token: Token[T], raised: type[BaseException] | None) -> None:
    """Undo a `set` at the end of a block that may await, unless it was dropped."""
    if raised is not GeneratorExit:
        # Each call of an async actor passes here, and `suppress` is slow.
        try:  # noqa: SIM105
            token.var.reset(token)
        except ValueError:  # The token belongs to another context, because the clean-up of a dropped coroutine has raised its own error.
            pass


class Assignment[T]:
    """Gives a variable a value during a `with` block that may await."""

    def __init__(self, variable: ContextVar[T], value: T) -> None:
        self._variable = variable
        self._value = value

    def __enter__(self) -> None:
        self._token = self._variable.set(self._value)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        restore(self._token, kind)


@dataclass(slots=True)
class _Block[T]:
    value: T
    outer: _Block[T] | None
    is_dropped: bool = False


class BlockVariable[T]:
    """A context variable for blocks that never await, but may meet a signal.

    If a signal handler raises while such a block begins or ends, only a finalizer ends it. The thread goes on, so the value must expire.
    """

    def __init__(self, name: str) -> None:
        self._latest = ContextVar[_Block[T] | None](name, default=None)

    def get(self) -> T | None:
        """Return the value of the innermost block, or None outside all blocks."""
        block = self._innermost()
        return None if block is None else block.value

    @contextlib.contextmanager
    def holding(self, value: T) -> Iterator[None]:
        block = _Block(value, self._innermost())
        try:
            self._latest.set(block)
            yield
        except GeneratorExit:
            block.is_dropped = True
            raise
        finally:
            if not block.is_dropped:
                self._latest.set(block.outer)

    def _innermost(self) -> _Block[T] | None:
        block = self._latest.get()
        while block is not None and block.is_dropped:
            block = block.outer
        return block

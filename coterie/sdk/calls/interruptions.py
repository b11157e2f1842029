"""The two ways in which a call on an event loop ends early. Imports no asyncio."""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

from coterie.actors.deliberate import FreeAttempt

# This variable is true inside an `async` function that coterie calls. The asyncio tasks that the function creates inherit it.
OURS: Final = ContextVar("coterie_function", default=False)

# A `Began` receives a function that cancels an awaitable. Any thread may call that function.
Began = Callable[[Callable[[], object]], object]


class LoopEnded(FreeAttempt):
    """The fault is not the function's, so its attempt is free."""

    def __init__(self) -> None:
        super().__init__("the application ended its event loop before the function ended")

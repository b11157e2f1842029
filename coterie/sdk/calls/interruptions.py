"""The two ways in which a call on an event loop ends early. Imports no asyncio."""

from collections.abc import Callable

from coterie.moved import pickled_as_in_0_10

Began = Callable[[Callable[[], object]], object]  # receives a function that cancels an awaitable, which any thread may call


@pickled_as_in_0_10
class LoopEnded(RuntimeError):
    """The fault is not the function's, so its attempt is free."""

    def __init__(self) -> None:
        super().__init__("the application ended its event loop before the function ended")

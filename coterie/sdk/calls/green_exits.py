"""Passes the exit of a signal's handler from our greenlets to the main one.

Under gevent and eventlet, a handler runs in whichever greenlet is running. In a function, its exit would fail only that call.
"""

from __future__ import annotations

import contextlib
import signal
from types import FrameType

from coterie.actors.host_process import forks, green
from coterie.sdk.calls.signals import SIGNALS, WrappedHandler


class _Handler(WrappedHandler):
    def __call__(self, number: int, frame: FrameType | None) -> None:
        try:
            self.handler(number, frame)
        except (SystemExit, KeyboardInterrupt) as error:
            if not forks.in_own_greenlet():
                raise
            green.raise_in_main(error)


def wrap_handlers() -> None:
    """Wrap the handlers that the application has set meanwhile."""
    for number in SIGNALS:
        handler = signal.getsignal(number)
        # Python doesn't see `gevent.signal_handler`, which we would displace by setting the default handler again.
        if callable(handler) and not isinstance(handler, WrappedHandler) and handler is not signal.default_int_handler:
            with contextlib.suppress(ValueError):  # The greenlets may belong to another thread than the main one.
                signal.signal(number, _Handler(handler))

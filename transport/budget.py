"""Limits the processor time that a port spends on each remote address.

Reading any input costs processor time, and all threads of a node share one interpreter. So each address may use `SHARE` of a processor for
the data that it sends, and up to `SAVED` seconds in a burst. If an address uses more, the server slows it down or refuses its requests. The
limit does not apply to clients on this machine, or to ports that require a certificate.
"""

from __future__ import annotations

import functools
import ipaddress
import threading
import time
from collections.abc import Awaitable, Callable, Generator
from typing import Any, Final

from coterie.transport.limits import Complaints

SHARE: Final = 0.5
SAVED: Final = 2.0  # seconds
LONGEST_PAUSE: Final = 1.0  # maximum seconds that a thread sleeps at a time, so that the node can stop quickly
MEASURED: Final = 256 << 10  # bytes between two readings of the thread's CPU clock, because reading the clock is slow on some systems
READ: Final = 4 << 10  # a read of fewer bytes counts as this many
MAX_ADDRESSES: Final = 4096


class Budget:
    """Tracks how much processor time each address has used at a port.

    Any thread may call the methods.

    Args:
        complain: Counts and logs addresses that exceed their budget.
        unlimited: Whether to limit no address at all, because every peer must have a certificate.
        local: Whether to limit addresses of this machine too.
        clock: Returns the time in seconds, and never goes back.
    """

    def __init__(
        self, complain: Complaints, unlimited: bool = False, local: bool = False, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._complain, self._unlimited, self._local, self._clock = complain, unlimited, local, clock
        self._lock = threading.Lock()
        self._spent: dict[str, tuple[float, float]] = {}  # {address: (seconds of processor time, when they were counted)}

    def __len__(self) -> int:
        """Return how many addresses are being tracked."""
        return len(self._spent)

    def spend(self, host: str, seconds: float) -> None:
        """Charge processor time to an address."""
        if self._unlimited or (not self._local and _is_local(host)):
            return
        now = self._clock()
        with self._lock:
            if len(self._spent) >= MAX_ADDRESSES and host not in self._spent:
                self._spent = {one: spent for one, spent in self._spent.items() if _left(spent, now) > 0}
            self._spent[host] = (_left(self._spent.get(host, (0.0, now)), now) + seconds, now)

    def owed(self, host: str) -> float:
        """Return the seconds until the address is within its budget again.

        Returns 0.0 if it is within its budget. Otherwise, also counts and logs the address.
        """
        with self._lock:
            spent = self._spent.get(host)
        above = _left(spent, self._clock()) - SAVED if spent is not None else 0.0
        if above <= 0:
            return 0.0
        self._complain("above its processor time", host, f"the data that it sends may use {SHARE:.0%} of a processor")
        return above / SHARE


class Meter:
    """Charges the processor time of the current thread to an address.

    Slows the thread down while the address exceeds its budget.
    """

    def __init__(self, budget: Budget, host: str) -> None:
        self._budget, self._host = budget, host
        self._bytes, self._last = 0, time.thread_time()

    def read(self, size: int) -> None:
        """Record that the thread has processed `size` received bytes.

        Sleeps if the address exceeds its budget.
        """
        self._bytes += max(size, READ)
        if self._bytes >= MEASURED:
            self.settle()
            if owed := self._budget.owed(self._host):
                time.sleep(min(owed, LONGEST_PAUSE))

    def settle(self) -> None:
        """Charge the processor time since the last call."""
        now = time.thread_time()
        self._budget.spend(self._host, now - self._last)
        self._bytes, self._last = 0, now


async def metered[T](work: Awaitable[T], budget: Budget, host: str) -> T:
    """Await `work`, and charge the processor time that it uses to an address."""
    result: T = await _Steps(work, budget, host)
    return result


class _Steps:
    def __init__(self, work: Awaitable[Any], budget: Budget, host: str) -> None:
        self._work, self._budget, self._host = work, budget, host

    def __await__(self) -> Generator[Any, Any, Any]:
        steps = self._work.__await__()
        error: BaseException | None = None
        while True:
            began = time.thread_time()
            try:
                awaited = next(steps) if error is None else steps.throw(error)
            except StopIteration as done:
                return done.value
            finally:
                self._budget.spend(self._host, time.thread_time() - began)
            try:
                yield awaited
                error = None
            except BaseException as thrown:  # noqa: BLE001  # pass the exception on to the coroutine
                error = thrown


def _left(spent: tuple[float, float], now: float) -> float:
    seconds, at = spent
    return max(0.0, seconds - SHARE * (now - at))


@functools.lru_cache(maxsize=1024)
def _is_local(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:  # a Unix socket has no IP address
        return True

"""The state machine that decides how long calls wait in an outage.

Each link has one. It has no clock, thread or socket: callers report events with the time, and get seconds back.
docs/reference/outages.md states the rule.
"""

from __future__ import annotations

import math
from typing import Final

# All times are seconds.
RECENT: Final = 10.0  # A failure older than this may belong to an earlier outage.
FRESH_LOOK: Final = 3.0  # After such an old failure, a call gets this wait, which bridges an election.
PROBE_TIMEOUT: Final = 0.25  # A read waits only this long while the node itself does not answer.
PROBING: Final = 30.0  # After this time, a read waits in full again, since the node may only be slower than a probe.
IGNORING: Final = 60.0  # After this time, a change whose errors the application ignores waits in full again.
RECONNECT_EVERY: Final = 0.2  # Attempts to connect that calls cause are at least this far apart.
# The node may have just returned. So a refused write first waits for this share of the time since the last one, up to a limit.
LOOK_SHARE: Final = 0.25
LONGEST_LOOK: Final = 0.4


class Outage:
    """The waits in vain of one process since the cluster's last answer.

    `failed` begins an outage and uses up the callers' timeout. `answered` ends it. Writes to the log can't be cut short safely, so
    `suspend` stops them until `resume`. An answer alone doesn't resume them, because the cache may work while the log doesn't.

    Threads use it without a lock, because a race only changes the length of a wait.

    Attributes:
        waited: The seconds of those waits. Waits that overlap count once.
        cause: The latest failure.
        is_suspended: Whether writes to the log fail at once.
    """

    def __init__(self) -> None:
        self.waited = 0.0
        self.cause = ""
        self.is_suspended = False
        self._counted_until = -math.inf
        self._failing_since = 0.0  # This is the time of the first of the failures that have followed each other within `RECENT`.
        self._failed_at = -math.inf
        self._is_silent = False  # This is true if the latest failure was that the node did not answer.
        self._long_wait_at = -math.inf  # The latest wait that was longer than `FRESH_LOOK` ended at this time.
        self._probing_until = -math.inf
        self._ignoring_until = -math.inf
        self._refused_at = -math.inf
        self._reconnected_at = -math.inf

    # -- events ---------------------------------------------------------------------------------------------------------------

    def failed(self, began: float, now: float, cause: str, is_silent: bool = False) -> None:
        """Count a wait in vain."""
        self.waited += max(0.0, now - max(began, self._counted_until))
        self.cause = cause
        if now >= self._failed_at + RECENT:
            self._failing_since = now
        self._counted_until = self._failed_at = now
        self._is_silent = is_silent
        if now - began > FRESH_LOOK:
            self._long_wait_at = now

    def timed_out(self, now: float) -> None:
        """Note that a call has used its whole timeout."""
        if self._is_silent:
            self._probing_until = now + PROBING

    def answered(self, now: float) -> None:
        """Note an answer, so that the next outage gets a full wait."""
        if self.waited:
            self._refused_at = -math.inf  # The log will probably answer too.
        self.waited = 0.0
        self._counted_until = now
        self._failed_at = self._long_wait_at = -math.inf
        self._is_silent = False

    def suspend(self, began: float, now: float, cause: str) -> bool:
        """Note that a write has waited in vain. Returns whether it is the first."""
        self._refused_at = now
        if self.is_suspended:
            return False
        self.is_suspended = True
        self.failed(began, now, cause, self._is_silent)
        return True

    def resume(self, now: float) -> None:
        """Note that the log answers."""
        self.answered(now)
        self.is_suspended = False

    def optional_ended(self, now: float, succeeded: bool) -> None:
        """Note the end of a change whose errors the application ignores."""
        if succeeded:
            self._ignoring_until = -math.inf
        elif now >= self._ignoring_until:
            self._ignoring_until = now + IGNORING

    # -- decisions ------------------------------------------------------------------------------------------------------------

    def has_lasted(self, seconds: float) -> bool:
        """Return whether attempts have kept failing for that long."""
        return self._failed_at - self._failing_since >= seconds

    def left(self, timeout: float, now: float) -> float:
        """Return the part of a timeout for which a call should still wait."""
        least = 0.0 if now < self._counted_until + RECENT else min(timeout, FRESH_LOOK)
        return max(least, timeout - self.waited)

    def begin_read(self, now: float) -> float:
        """Return the limit of a read's wait, which is short while the node is silent."""
        silent_at = self._failed_at if self._is_silent else self._long_wait_at
        if now < min(silent_at + RECENT, max(self._probing_until, self._long_wait_at + PROBING)):
            return PROBE_TIMEOUT
        self._probing_until = now + PROBING
        return math.inf

    def begin_write(self, timeout: float, now: float) -> float:
        """Return how long a write waits for proof that the log answers again."""
        if not self.is_suspended:
            return max(LONGEST_LOOK, self.left(timeout, now) if self.waited else 0.0)
        idle = max(0.0, now - self._refused_at)
        self._refused_at = now
        return min(idle * LOOK_SHARE, LONGEST_LOOK)

    def optional_timeout(self, timeout: float, now: float) -> float:
        """Return the timeout of a change whose errors the application ignores."""
        return min(timeout, PROBE_TIMEOUT) if now < self._ignoring_until else timeout

    def begin_reconnect(self, now: float) -> bool:
        """Return whether to look for the node now, so that a short wait can find it."""
        if not (self.waited or self.is_suspended) or now < self._reconnected_at + RECONNECT_EVERY:
            return False
        self._reconnected_at = now
        return True

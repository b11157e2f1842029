"""Settles whether a broken reference, or a rule that raises, comes from damage.

A bug has the same signs, but on all nodes at once. So a node continues if a check of its files finds no damage.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from typing import Final

from coterie.actors.errors import StorageError
from coterie.node.messages import DamageFound, SetProblem
from coterie.node.warnings import RECENT
from coterie.proto import warning_kinds

ATTEMPTS: Final = 3  # A check whose process is killed gets this many attempts.
MIN_PAUSE: Final = 60.0  # A check that found nothing also covers the same sign for at least this many seconds.
PAUSE_SHARE: Final = 50  # A check that found nothing covers the sign for this many times its own duration, since commands wait for it.


class Suspicions:
    """Runs one check at a time. Thread-safe.

    Args:
        check: Returns {store: its damage}. Raises StorageError.
        report: Sends a message to the supervisor.
    """

    def __init__(self, check: Callable[[], dict[str, str]], report: Callable[[DamageFound | SetProblem], object]) -> None:
        self._check = check
        self._report = report
        self._lock = threading.Lock()
        self._damage: dict[str, str] = {}
        self._cleared: dict[str, float] = {}  # This dict maps a sign to the time until which it needs no check.
        self._start_covers = -math.inf

    def found_intact(self) -> None:
        """Let the start's check stand in for a while, if no other can run.

        Otherwise the command that stopped the node would stop it again after each start.
        """
        self._start_covers = time.monotonic() + MIN_PAUSE

    def settle(self, sign: str, is_reported: bool = False) -> dict[str, str]:
        """Report and return the damage, or raise an alert if there is none. Blocks.

        Args:
            sign: What has happened, without the details that differ each time.
            is_reported: Whether the status shows the sign already, so that it needs no alert.

        Raises:
            StorageError: The check could not run.
        """
        with self._lock:
            began = time.monotonic()
            if began >= self._cleared.get(sign, -math.inf):
                self._run_check(sign)
                now = time.monotonic()
                self._cleared[sign] = now + max(MIN_PAUSE, PAUSE_SHARE * (now - began))
                for where, what in self._damage.items():
                    self._report(DamageFound(where, what))
                if not self._damage and not is_reported:
                    self.alert(f"{sign}, and a check found no damage")
            return self._damage

    def forget_checks(self) -> None:
        """Check again at the next sign, because damage has appeared since."""
        self._cleared = {}
        self._start_covers = -math.inf

    def alert(self, text: str) -> None:
        """Warn of a failure that no damage explains."""
        self._report(
            SetProblem(
                "rule_failed", warning_kinds.RULE_FAILED(f"{text}; please report this with the node's log"), time.monotonic() + RECENT
            )
        )

    def _run_check(self, sign: str) -> None:
        just_checked = time.monotonic() < self._start_covers
        for _ in range(ATTEMPTS):
            try:
                self._damage = self._check()
            except StorageError as error:
                text = f"{sign}, and the files could not be checked ({error})"
            else:
                return
        if not just_checked:
            self.alert(text)
            raise StorageError(f"{text}; the node checks them when it starts again")

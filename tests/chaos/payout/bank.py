"""A bank that logs its calls in a file, and the rules that this log must meet.

All times are those of `time.monotonic`, which the network namespaces share.
"""

from __future__ import annotations

import itertools
import json
import math
import os
import time
import uuid
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.chaos.bank.program import ALLOWED
from tests.support.lines import complete_lines

CALLS: Final = "calls"
CALLED: Final = "called"  # This directory has a file for each owner that the bank has seen.
LIMIT: Final = 5
RATE: Final = 20
MOST_IN_A_SECOND: Final = RATE + LIMIT + 1  # A stalled worker may begin the tasks of all slots late.
TIMEOUT: Final = 3.0
RETURNING: Final = 0.5  # A timeout may still cut off a try so many seconds after the bank's answer.
REPORTING: Final = 5.0  # A kill may cut off a try so many seconds before the call, or after the bank's answer.

Kills = Sequence[tuple[str, float]]  # Each kill of a worker or a node has its host and its time.


@dataclass
class Call:
    id: str
    owner: int
    key: str  # The bank pays once for each idempotency key.
    host: str
    deadline: float  # The timeout of the try passes at this time.
    began: float
    ended: float = math.inf
    is_answered: bool = False

    def killed_at(self, kills: Kills) -> float:
        """Return the time of the kill that may have cut off this try, or infinity."""
        latest = min(self.ended, self.deadline) + REPORTING
        return min((at for host, at in kills if host == self.host and self.began - REPORTING < at < latest), default=math.inf)


def _log(directory: Path, *values: object) -> None:
    descriptor = os.open(directory / CALLS, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    try:
        os.write(descriptor, (json.dumps([*values, time.monotonic()]) + "\n").encode())
    finally:
        os.close(descriptor)


def count_called(directory: Path) -> int:
    """Return the number of owners that the bank has seen."""
    return len(list((directory / CALLED).iterdir()))


def transfer(directory: Path, host: str, deadline: float, owner: int, key: str) -> str:
    """Pay an owner, and return the id of this call. Some first calls pay, and then hang or fail."""
    call = uuid.uuid4().hex
    _log(directory, "began", call, owner, key, host, deadline)
    marker = directory / CALLED / str(owner)
    is_first = not marker.exists()
    marker.touch()
    if is_first and owner % 100 == 7:
        time.sleep(TIMEOUT + 2.0)
    elif count_called(directory) > int((directory / ALLOWED).read_text()):  # The payout must outlast its faults, however slow they are.
        time.sleep(1.5)
    else:  # The limit holds back the slow calls, and the rate the quick ones.
        time.sleep(0.4 if time.monotonic() % 12 < 4 else 0.01)
    fails = is_first and owner % 50 == 3
    _log(directory, "ended", call, not fails)
    if fails:
        raise ConnectionError("the bank's answer is lost")
    return call


def read_calls(directory: Path) -> list[Call]:
    """Return all calls, in the order of their beginnings."""
    calls: dict[str, Call] = {}
    for kind, call, *values in map(json.loads, complete_lines(directory / CALLS)):
        if kind == "began":
            calls[call] = Call(call, *values)
        else:
            calls[call].is_answered, calls[call].ended = values
    return sorted(calls.values(), key=lambda each: each.began)


def check(calls: Sequence[Call], receipts: Sequence[list[str]], kills: Kills) -> Counter[str]:
    """Check the payments, the rate and the limit. Returns the figures.

    Args:
        calls: They are in the order of their beginnings.
        receipts: The ids of the calls that each owner has booked.
    """
    figures = _check_payments(calls, receipts, kills)
    starts = [each.began for each in calls]
    most, since = max((bisect_left(starts, began + 1.0) - place, began) for place, began in enumerate(starts))
    assert most <= MOST_IN_A_SECOND, f"the bank has seen {most} calls in the second from {since}"
    # A try counts until a kill or its timeout may have cut it off.
    spans = [(each.began, min(each.ended, each.deadline, each.killed_at(kills))) for each in calls]
    changes = sorted(change for began, ended in spans if began < ended for change in ((began, 1), (ended, -1)))
    at_once, when = max(zip(itertools.accumulate(step for _, step in changes), (at for at, _ in changes), strict=True))
    assert at_once <= LIMIT, f"the bank has seen {at_once} calls at once, at {when}"
    return figures + Counter({"calls": len(calls), "most calls in a second": most, "most calls at once": at_once})


def _check_payments(calls: Sequence[Call], receipts: Sequence[list[str]], kills: Kills) -> Counter[str]:
    by_owner: defaultdict[int, list[Call]] = defaultdict(list)
    for call in calls:
        by_owner[call.owner].append(call)
    figures: Counter[str] = Counter()
    for owner, booked in enumerate(receipts):
        own = by_owner[owner]
        assert len({each.key for each in own}) == 1, f"the owner {owner} is not paid once: {own}"
        assert booked == [own[-1].id] and own[-1].is_answered, f"the owner {owner} has booked {booked} after {own}"
        figures["owners paid"] += 1
        for call in own[:-1]:
            if call.killed_at(kills) < math.inf:
                figures["repeats after a kill"] += 1
            elif call.ended + RETURNING > call.deadline:
                figures["repeats after a timeout"] += 1
            else:
                assert not call.is_answered, f"the owner {owner} has a call after one that has succeeded: {own}"
                figures["repeats after an error"] += 1
    return figures

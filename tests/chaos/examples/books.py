"""A bank and a courier that keep their own books, and fail as a test tells them.

The hosts import a copy of this file, so it needs only the standard library.
"""

from __future__ import annotations

import contextlib
import json
import math
import time
from pathlib import Path
from typing import Final, Literal, NamedTuple

FAILURE: Final = "a planned failure of a stand-in"
CARD_LIMIT: Final = 100_000  # cents
EXPRESS: Final = "express"  # this article leaves at once, so nobody can revoke it
ALL: Final = "all"  # in place of an order

Fault = Literal["down", "lost"]  # the request has no effect, or only its answer is lost


class Account(NamedTuple):
    """The effects of one order on the bank and the courier."""

    charged: int = 0
    refunded: int = 0
    is_shipped: bool = False


class Request(NamedTuple):
    action: str
    detail: str = ""  # the idempotency key, or the article
    cents: int = 0


class Books:
    """Each order has a file, with a line for each request that has arrived."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        directory.mkdir(exist_ok=True)

    def charge(self, order: str, cents: int, *, idempotency_key: str) -> bool:
        is_accepted = cents <= CARD_LIMIT
        self._take(order, Request("charge", idempotency_key, cents if is_accepted else 0))
        return is_accepted

    def refund(self, order: str, cents: int, *, idempotency_key: str) -> None:
        self._take(order, Request("refund", idempotency_key, cents))

    def ship(self, order: str, article: str) -> None:
        self._take(order, Request("ship", article))

    def revoke(self, order: str) -> bool:
        self.mend(order, "ship")  # so an attempt that forgets its failure ships the order, and the check sees that
        self._take(order, Request("revoke"))
        return not self.account(order).is_shipped

    def _take(self, order: str, request: Request) -> None:
        fault = self._fault(order, request.action) or self._fault(ALL, request.action)
        if fault != "down":
            with (self._directory / order).open("a") as file:
                file.write(json.dumps(request) + "\n")
        if fault:
            raise ConnectionError(FAILURE)

    def _fault(self, order: str, action: str) -> Fault | None:
        with contextlib.suppress(FileNotFoundError):
            fault, until = json.loads((self._directory / f"{order}.{action}").read_text())
            return fault if time.time() < until else None
        return None

    def fail(self, order: str, action: str, fault: Fault, seconds: float = math.inf) -> None:
        draft = self._directory / f"{order}.{action}.draft"
        draft.write_text(json.dumps([fault, time.time() + seconds]))
        draft.replace(draft.with_suffix(""))

    def mend(self, order: str, action: str) -> None:
        (self._directory / f"{order}.{action}").unlink(missing_ok=True)

    def requests(self, order: str) -> list[Request]:
        path = self._directory / order
        return [Request(*json.loads(line)) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def count(self, order: str, action: str) -> int:
        return sum(each.action == action for each in self.requests(order))

    def account(self, order: str) -> Account:
        requests = self.requests(order)
        parcel = None
        for each in requests:
            if each.action == "ship":
                parcel = each.detail
            elif each.action == "revoke" and parcel != EXPRESS:
                parcel = None
        distinct = set(requests)  # the bank acts once for each idempotency key
        charged = sum(each.cents for each in distinct if each.action == "charge")
        refunded = sum(each.cents for each in distinct if each.action == "refund")
        return Account(charged, refunded, parcel is not None)

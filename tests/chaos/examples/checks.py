"""The rules of the four programs. Each function compares the replies to users with the states and the topics."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection
from typing import Any, Final

from examples.chat.agent import PROPOSED
from examples.chat.model import VERDICTS
from examples.shop.app import Shelf
from tests.chaos.examples.books import Account
from tests.chaos.examples.flaky import Run

Json = dict[str, Any]

STORING_TIME: Final = 3.0  # seconds that a busy machine may need to store the result of a step


def check_shop(delivered: dict[str, int], receipts: list[Json], shelves: dict[str, Shelf], orders: list[Json]) -> None:
    """Each delivered article is available or in one order. Call it after all reservations have expired."""
    published = sorted(orders, key=lambda order: order["customer"])
    assert published == sorted(receipts, key=lambda order: order["customer"]), "the orders differ from the customers' receipts"
    sold: Counter[str] = Counter()
    for order in orders:
        sold.update(order["articles"])
    for article, count in delivered.items():
        expected = Shelf(count - sold[article], {}, sold[article])
        assert expected.available >= 0, f"{article} is oversold"
        assert shelves[article] == expected, f"the shelf of {article} is {shelves[article]}, not {expected}"


def check_chat(asked: dict[str, list[str]], seen: dict[str, list[Json]], histories: dict[str, list[Json]]) -> None:
    """Each question has one whole answer, in order, and each reader has got exactly those."""
    for key, questions in asked.items():
        found = [exchange["question"] for exchange in histories[key]]
        assert found == questions, f"the questions of {key} are {found}"
        for exchange in histories[key]:
            if exchange["question"].startswith("Approved."):
                assert exchange["answer"] == "Noted. Anything else?", f"{key} has a broken answer: {exchange}"
                continue
            endings = (PROPOSED,) if exchange["question"].startswith("Pay") else VERDICTS
            whole = re.fullmatch(rf"Process \d+ has read “{re.escape(exchange['question'])}”\. (.*)", exchange["answer"])
            assert whole and whole[1] in endings, f"{key} has a broken answer: {exchange}"
        assert seen[key] == histories[key], f"a reader of {key} has seen {seen[key]}"


def check_fleet(silent: set[str], late: set[str], alarms: list[Json]) -> None:
    """Each silent device has one alarm. A device whose second report may have come too late has at most one, and no other has any."""
    counts = Counter(alarm["device"] for alarm in alarms)
    assert not (missing := silent - set(counts)), f"silent devices have no alarm: {sorted(missing)[:10]}"
    assert not (wrong := set(counts) - silent - late), f"punctual devices have an alarm: {sorted(wrong)[:10]}"
    assert not (repeated := [device for device, count in counts.items() if count > 1]), f"repeated alarms: {repeated[:10]}"


def check_books(placed: dict[str, int], statuses: dict[str, str], accounts: dict[str, Account]) -> None:
    """Each order is paid once and shipped, or else has cost nothing and stays. Its status says which."""
    for order, cents in placed.items():
        allowed = {
            "shipped": [Account(cents, is_shipped=True)],
            "refunded": [Account(cents, cents), Account()],
            "declined": [Account()],
            "new": [Account()],  # a cancel has removed its message
        }
        assert accounts[order] in allowed[statuses[order]], f"the order {order} is {statuses[order]}, with {accounts[order]}"


def check_saga(allowed: dict[str, set[str]], statuses: dict[str, str], outcomes: list[Json]) -> None:
    """Each order has a status that its faults allow, and has published it once."""
    for order, status in statuses.items():
        assert status in allowed[order], f"the order {order} has ended as {status}, not as one of {allowed[order]}"
    published = Counter(pair for outcome in outcomes for pair in outcome.items())
    wanted = Counter((order, status) for order, status in statuses.items() if status != "new")
    assert published == wanted, f"the outcomes lack {wanted - published}, and have {published - wanted} too many"


def check_steps(
    wanted: set[tuple[str, str]], runs: list[Run], kills: dict[str, float], abandoned: Collection[tuple[str, str]] = ()
) -> dict[str, int]:
    """A step runs again only if it has failed, or was running at a kill. Returns the figures.

    Args:
        wanted: The function and the subject of each step that must have run.
        kills: When each killed host died.
        abandoned: The steps that need no result, because their call has given up or was cancelled.
    """
    steps = defaultdict(list)
    for run in sorted(runs, key=lambda run: run.began):
        steps[run.function, run.subject].append(run)
    assert set(steps) == wanted, f"the steps lack {wanted - set(steps)}, and have {set(steps) - wanted} too many"
    for step, its_runs in steps.items():
        assert its_runs[-1].ending == "returned" or step in abandoned, f"the last run of {step} has no result: {its_runs}"
        assert len({run.idempotency_key for run in its_runs}) == 1, f"the idempotency key of {step} has changed: {its_runs}"
        for run in its_runs[:-1]:
            assert run.ending == "failed" or _was_running_at_kill(run, runs, kills), f"{step} has run again without a cause: {its_runs}"
    keys = [its_runs[0].idempotency_key for its_runs in steps.values() if its_runs[0].idempotency_key]
    assert len(keys) == len(set(keys)), "two steps share an idempotency key"
    failures = Counter(run.function for run in runs if run.ending == "failed")
    assert set(failures) == {function for function, _ in wanted}, f"a stand-in has never failed: {failures}"
    repeated = sum(run.ending != "failed" for its_runs in steps.values() for run in its_runs[:-1])
    return {"steps": len(steps), "failed runs": failures.total(), "runs that a kill repeated": repeated}


def _was_running_at_kill(run: Run, runs: list[Run], kills: dict[str, float]) -> bool:
    """A step runs until its result is stored. That is certain once its subject has gone on to another run."""
    if run.host not in kills:
        return False
    killed = kills[run.host]
    has_gone_on = any(other.subject == run.subject and run.began < other.began < killed for other in runs)
    return not has_gone_on and (run.ending == "none" or run.ended > killed - STORING_TIME)

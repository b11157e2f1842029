"""The budget for the rows of a class. Pure code.

No commit is refused, since accepted work must finish. So the budget acts on new mail from outside. A tell is refused. An ask may be the
message that deletes, so it gets a header with which its call refuses to add rows.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from coterie.actors.handler_messages import REQUEUED
from coterie.proto import warning_kinds
from coterie.proto.status_warnings import StatusWarning
from coterie.state.durable.key_tables import Counters
from coterie.state.durable.messages import Mail

WARN_AT: Final = 80  # The status warns once the rows take more than this percentage of their budget.


def restricts(counters: Counters, mail: Mail) -> bool:
    """Return whether the budget acts on this message of an outside sender."""
    return 0 < counters.row_budget <= counters.row_bytes and REQUEUED not in (mail.headers or ())


def budget_warnings(used: int, budget: int) -> Iterator[StatusWarning]:
    """Yield any warning, without the actor's name at its start."""
    remedy = "delete rows or keys, or raise the class's `row_budget`"
    if 0 < budget <= used:
        effect = "so it refuses tells and new rows from outside"
        yield warning_kinds.ACTOR_ROWS_FULL(f"has {used:,} bytes of rows, and its budget is {budget:,}, {effect}; {remedy}")
    elif budget and used * 100 > budget * WARN_AT:
        yield warning_kinds.ACTOR_MANY_ROWS(f"has {used:,} bytes of rows, which is over {WARN_AT} % of its budget of {budget:,}; {remedy}")

"""The options and the connections that the turns of one actor share."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

from coterie.actors.messages.fields import Unfit
from coterie.durable.turns.suspects import Admission, at_once
from coterie.sdk.holder import HolderPorts
from coterie.state.durable.messages import Message
from coterie.state.messages import DeliveryRules


class Surroundings(NamedTuple):
    """All that the turns of one actor, or of one class's keys, have in common."""

    actor: str
    node: str  # The name of this host, which dead letters record.
    rules: DeliveryRules  # The rules of the node, as `CallOptions.applied_to` has changed them for the class.
    ports: HolderPorts
    # This function requests permission to run a message that may have killed a process. Its argument is the number of such deaths.
    admit: Callable[[int], Admission] = at_once
    # This function logs an error about the actor and a key. The text continues a sentence that begins with the actor's name.
    alert: Callable[[str, str], object] = lambda text, key: None
    timeout: float = 0.0  # The class's time limit for a call, in seconds, or 0 for no limit.
    limits_asks: bool = True  # Whether the number and size of a call's asks are limited. The test helpers set this to False.
    clock_tick: float = 1.0  # The seconds after which a time in whole seconds has changed. The test helpers wait for none.
    unfit: Unfit = "wait"  # The class's `unfit` option: what happens to a message that doesn't fit the class's code.
    max_backoff: float | None = None  # The class's `max_backoff` option: the longest pause before a retry, in seconds.
    row_budget: int = 0  # The class's limit for the bytes of all its rows, or 0 if the class has no rows.
    # The milliseconds for which the cluster keeps the records of handled messages, or 0 if the class has no history.
    history: int = 0
    # The class's limit for the size of its history, in bytes. 0 selects the default, `HISTORY_BUDGET`.
    history_budget: int = 0
    keep: int | None = None  # The class's `keep` option in milliseconds. Only format 15 has it.
    # This text ends the log line about a finding, such as an unused outcome, and says where the cluster has recorded that finding.
    where_to_look: str = ""
    # This function returns True once format 15 has begun, so that no node of 0.11.0 remains.
    has_format_15: Callable[[], bool] = lambda: True
    # This function logs the text and the error of a wait that its call tries again, with the call's message and key.
    warn: Callable[[str, BaseException, Message, str], object] = lambda text, error, message, key: None
    full_since: Callable[[], float] = lambda: math.inf  # The worker or the named turn sets this to `Committer.full_since`.

"""Describes a command channel, and how its engine reaches the node.

A channel is a reserved topic whose records are commands. Every node applies all of them, in the order of the log.
"""

from __future__ import annotations

from collections.abc import Callable

import attrs

from coterie.actors.errors import CoterieError
from coterie.actors.runtime import LightFuture, WhenDone


@attrs.frozen(kw_only=True)
class Channel:
    """The facts in which the two channels differ.

    Attributes:
        noun, applier, if_behind: For errors: the name of a command, of the part that applies it, and advice if that part lags.
        own_limits: Whether the channel limits its waiting commands itself. Otherwise they share the publisher's limits with topics.
        max_reads, max_read_bytes: Of the reads that wait until the copy is current.
    """

    topic: str
    noun: str
    applier: str
    if_behind: str
    own_limits: bool
    max_reads: int
    max_read_bytes: int


@attrs.frozen(kw_only=True)
class ChannelPorts:
    """The surroundings of the engine. None of these functions blocks.

    Attributes:
        now: See `runtime.clock`.
        when_done: Calls a function as part of the actor, once a future is resolved.
        read_index(leader, timeout): Asks a leader, which may be this node, for its last command. Returns a future of ReadFrom.
        refusal: Returns the error for new work while this node can't apply the log. See `node.fitness`.
        ask_outcomes(question, timeout): Lets another node answer with `proposals.outcomes_in`. Returns a future of the bytes.
    """

    now: Callable[[], float]
    when_done: WhenDone
    read_index: Callable[[str, float], LightFuture]
    refusal: Callable[[], CoterieError | None] = lambda: None
    ask_outcomes: Callable[[bytes, float], LightFuture] = lambda question, timeout: LightFuture()

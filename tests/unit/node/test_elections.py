"""Election events, derived from candidacies and changes of the leader."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.actors.messages import ElectionEnd, ElectionStart, Event, LeaderChanged
from coterie.node.events import Elections

NOW = 1.0


def start(term: int) -> Event:
    return ElectionStart(NOW, term)


def end(leader: str, term: int) -> Event:
    return ElectionEnd(NOW, term, leader, f"{leader}:1")


def changed(leader: str, term: int) -> Event:
    return LeaderChanged(NOW, term, leader, f"{leader}:1" if leader else "")


def run(*steps: Any) -> list[Event]:
    """Return the events.

    A step is (leader, term), or a term in which this node campaigns.
    """
    elections, events = Elections(), []
    for step in steps:
        if isinstance(step, int):
            events += elections.campaigning(NOW, step)
        else:
            leader, term = step
            events += elections.update(NOW, leader, f"{leader}:1" if leader else "", term)
    return events


@pytest.mark.parametrize(
    ("steps", "events"),
    [
        ([("", 0), ("n1", 3)], [changed("n1", 3)]),  # it joins a cluster with a leader
        ([1, ("n1", 1)], [start(1), end("n1", 1), changed("n1", 1)]),  # it bootstraps
        ([("n1", 1), ("n1", 1)], [changed("n1", 1)]),
        ([("n1", 1), ("", 1), ("n2", 2)], [changed("n1", 1), start(1), changed("", 1), end("n2", 2), changed("n2", 2)]),
        ([("n1", 1), ("n2", 2)], [changed("n1", 1), start(2), end("n2", 2), changed("n2", 2)]),  # it missed the time without a leader
        ([("n1", 1), ("n1", 2)], [changed("n1", 1), start(2), end("n1", 2), changed("n1", 2)]),  # elected again
        ([("n1", 1), 1, 1, 2, ("", 2), 2, ("n1", 3)], [changed("n1", 1), start(1), changed("", 2), end("n1", 3), changed("n1", 3)]),
        ([("n1", 1), 1, ("n1", 1)], [changed("n1", 1), start(1), end("n1", 1)]),  # the old leader is still alive
    ],
)
def test_election_events_follow_candidacies_and_leaders(steps: list[Any], events: list[Event]) -> None:
    assert run(*steps) == events


@given(st.lists(st.one_of(st.integers(1, 5), st.tuples(st.sampled_from(["", "n1", "n2"]), st.integers(1, 5))), max_size=40))
def test_elections_start_and_end_in_turn_and_no_leader_is_reported_twice(steps: list[Any]) -> None:
    events = run(*steps)
    rounds = [event for event in events if isinstance(event, (ElectionStart, ElectionEnd))]
    assert all(isinstance(event, ElectionStart if place % 2 == 0 else ElectionEnd) for place, event in enumerate(rounds))
    assert all(event.leader_id for event in rounds if isinstance(event, ElectionEnd))
    leaders = [(event.leader_id, event.term if event.leader_id else 0) for event in events if isinstance(event, LeaderChanged)]
    assert all(before != after for before, after in itertools.pairwise(leaders))
    if steps and isinstance(steps[-1], tuple) and steps[-1][0]:
        assert len(rounds) % 2 == 0, "an election is running although there is a leader"

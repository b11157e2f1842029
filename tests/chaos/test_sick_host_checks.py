"""The checks of the campaign with a sick host find each kind of violation."""

from __future__ import annotations

from tests.chaos.celery_tasks.sick_host.checks import PARTS, Note, Restart, longest_gaps, wrong_results

GOOD = [
    Note("accepted", "n1/chain/0", "n1", 1.0),
    Note("step", "n1/chain/0", "n2", 2.0, "ship"),
    Note("finished", "n1/chain/0", "n2", 3.0, PARTS),
    Note("ticket", "n1/0", "n1", 25.0, 1),
    Note("served", "actor", "n1", 25.0),
]


def test_all_violations_are_reported_together():
    assert not list(wrong_results(GOOD))
    bad = [
        Note("accepted", "n1/chord/1", "n1", 4.0),
        Note("finished", "n1/chord/2", "n1", 4.0, ["box"]),
        Note("intruded", "n3", "c1", 5.0),
        Note("crashed", "lock", "c1", 5.0, "LockNotOwnedError()"),
        Note("ticket", "n2/0", "n2", 26.0, 1),
        Note("step", "n1/chain/0", "n3", 66.0, "ship"),
    ]
    assert list(wrong_results(GOOD + bad)) == [
        "n1/chord/1 was accepted, but has not finished",
        "n1/chord/2 has finished with ['box']",
        "c1 got the lock that n3 held",
        "lock on c1 raised LockNotOwnedError()",
        "the actor issued the ticket 1 twice",
        "the step ship of n1/chain/0 ran on n2 and on n3",
    ]


def test_a_restart_excuses_only_repeats_after_sigterm_and_steps_that_the_kill_has_hit():
    restarts = [Restart("n3", group=7, began=10.0, ended=40.0, killed=True)]
    notes = [
        *(Note("accepted", label, "n1", 1.0) for label in ("never begun", "hit", "next step lost")),
        Note("step", "hit", "n3", 9.0, "charge", 7),
        Note("step", "next step lost", "n3", 8.0, "charge", 7),
        Note("returned", "next step lost", "n3", 8.5, "charge", 7),
        Note("step", "before", "n3", 9.0, "ship", 7),
        Note("step", "after", "n3", 11.0, "ship", 7),
        *(Note("step", label, "n2", 20.0, "ship", 8) for label in ("before", "after")),
    ]
    assert list(wrong_results(notes, restarts)) == [
        "never begun was accepted, but has not finished",
        "next step lost was accepted, but has not finished",
        "the step ship of before ran on n3 and on n2",
    ]


def test_gaps_reach_both_ends_of_the_fault_and_a_workflow_counts_for_its_sender():
    assert longest_gaps(GOOD, ["n1"], 0.0, 30.0) == {("n1", "chain"): 27, ("n1", "chord"): 30, ("n1", "lock"): 30, ("n1", "actor"): 25}

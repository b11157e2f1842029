"""Errors survive a trip to another process."""

from __future__ import annotations

import pickle

import pytest

from coterie import ConfigError, CoterieError, NoQuorum, NotDelivered, NotLeader, RevisionConflict


@pytest.mark.parametrize(
    "error",
    [
        ConfigError("repl_window", 0, "must be above zero"),
        NotLeader("n1", "127.0.0.1:8946"),
        NotDelivered("n2 has not acknowledged it", "orders", 1, 1, 7, ("n2",)),
        RevisionConflict("the key has another revision", 3),
        NoQuorum("no leader", reason="no_leader"),
    ],
)
def test_errors_can_be_pickled(error: CoterieError) -> None:
    """`multiprocessing.Pool` hangs if an error can't be restored."""
    restored = pickle.loads(pickle.dumps(error))
    assert (type(restored), str(restored), vars(restored)) == (type(error), str(error), vars(error))

"""The budget for rows while workers come and go."""

from coterie.state.commands import Declined, Done
from coterie.state.durable.row_values import RowChanges
from tests.support.cores.keys import Replica


def test_the_largest_budget_counts_and_outlasts_its_worker():
    carts = Replica("snapshot")
    carts.join("small", row_budget=100)
    carts.send("ada")
    carts.work("small", carts.step("ada", state=b"1", rows=(RowChanges("notes", True, {b"sa": bytes(100)}),)), row_budget=100)
    refused = Declined([0], {}, {0: "rows"})
    assert carts.send("bob") == refused

    carts.join("large", row_budget=1000)
    carts.work("small", row_budget=100)
    assert isinstance(carts.send("bob"), Done)

    carts.leave("large")
    carts.leave("small")
    carts.join("without rows")
    assert carts.send("bob") == refused

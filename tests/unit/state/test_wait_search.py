"""On a full disk, the leader finds due retries among late timers."""

from types import SimpleNamespace

from coterie.state.durable.full_disks import SEARCH_STEP, WaitSearch


def due_rows(*names):
    rows = [(number.to_bytes(4), SimpleNamespace(name=name, wait=b"")) for number, name in enumerate(names)]
    return SimpleNamespace(next_due=0, due=SimpleNamespace(items=lambda low, high: (row for row in rows if row[0] >= low)))


def test_the_late_timers_of_one_class_delay_no_retry_of_another():
    table = SimpleNamespace(timers={"meter": due_rows(*["tick"] * 5 * SEARCH_STEP)})
    search = WaitSearch()
    assert search.step(table, 1).rows == []
    table.timers["order"] = due_rows("")
    assert search.step(table, 1).rows == [("order", bytes(4))]

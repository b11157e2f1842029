"""A digest depends on what commands write, and on nothing else."""

from coterie.state.commands import Delete, PutKey
from coterie.state.digests import Digests, Span
from coterie.state.durable.history_tables import RECORDS
from coterie.state.stores.entries import PLACES
from coterie.state.tables import Tables
from tests.support.cores.keys import Replica


def test_a_segment_is_the_same_however_many_commands_a_replica_applies_at_a_time():
    whole, parts = Digests(), Digests()
    whole.add(Span(1, 3, 10.2, 0), 12)
    parts.add(Span(1, 1, 10.2, 0), 5)
    parts.add(Span(2, 3, 10.2, 0), 7)
    for digests in (whole, parts):
        digests.add(Span(4, 4, 10.9, 0), 1)
        digests.add(Span(5, 5, 11.0, 0), 2)
    assert whole.known() == parts.known() == {Span(1, 4, 10.2, 0): 13, Span(5, 5, 11.0, 0): 2}


def test_commands_that_a_snapshot_has_skipped_are_in_no_segment():
    digests = Digests()
    digests.add(Span(1, 1, 10.2, 0), 5)
    digests.add(Span(4, 4, 10.3, 0), 1)
    assert [span[:2] for span in digests.known()] == [(1, 1), (4, 4)]


def test_a_replaced_row_counts_the_same_before_and_after_a_commit():
    def written(commits, value):
        tables = Tables()
        table = tables.open(PLACES)
        table.add(b"key", (True, 1))
        if commits:
            tables.begin_commit()
        table.replace(b"key", (True, value))
        return tables.written

    assert written(False, 2) == written(True, 2) != written(True, 3)


def test_maps_count_and_histories_do_not():
    def written(*commands):
        replica = Replica()
        replica.state.take_written()
        for command in commands:
            replica.do(command)
        return replica.state.take_written()

    put = PutKey("flags", "a", b"1")
    assert len({0, written(put), written(put._replace(value=b"2")), written(put, Delete("flags", "a"))}) == 4
    tables = Tables()
    tables.open(RECORDS, bytes(16)).add(b"key", ())
    assert tables.written == 0

"""A read of a range skips the node's rows that the call's own changes hide, and no others."""

import random
from itertools import takewhile

import pytest

from coterie.durable.call.changed_rows import ChangedRows
from coterie.state.durable.row_queries import RowPage, RowRange
from coterie.state.durable.row_values import RowChanges

IDS = [bytes([number]) for number in range(1, 13)]


def page_of(wanted):
    ids = sorted((row for row in IDS if wanted.low <= row < wanted.high), reverse=wanted.reverse)
    return RowPage([(row, b"stored") for row in ids[: wanted.most]], more=len(ids) > wanted.most)


def rest_of(changed, wanted):
    rest = changed.skip_hidden(wanted)
    return rest, [] if rest is None else [row for row, _ in page_of(rest).rows]


@pytest.mark.parametrize("seed", range(10))
def test_a_range_skips_the_hidden_rows_that_earlier_pages_have_shown(seed):
    rng = random.Random(seed)
    deleted = set(rng.sample(IDS, 8))
    changed = ChangedRows([RowChanges("entries", False, dict.fromkeys(deleted))])
    known = set()
    for _ in range(30):
        low, high = sorted(rng.choice(IDS) + rng.choice([b"", b"\0"]) for _ in range(2))
        wanted = RowRange("entries", low, high, len(IDS), rng.random() < 0.5)
        rows = [row for row, _ in page_of(wanted).rows]
        rest, left = rest_of(changed, wanted)
        skipped = rows[: len(rows) - len(left)]
        assert skipped + left == rows and known.issuperset(skipped)
        if rest is not None:
            short = RowRange("entries", rest.low, rest.high, rng.randint(1, 4), rest.reverse)
            page = page_of(short)
            assert changed.sift(short, page) == [each for each in page.rows if each[0] not in deleted]
            known |= deleted.intersection(row for row, _ in page.rows)
            assert set(takewhile(deleted.__contains__, dict(page.rows))).isdisjoint(rest_of(changed, wanted)[1])


@pytest.mark.parametrize("reverse", [False, True])
def test_a_queue_that_a_call_empties_reads_each_row_once(reverse):
    changed = ChangedRows([])
    whole = RowRange("entries", most=2, reverse=reverse)
    for row, following in zip(ordered := sorted(IDS, reverse=reverse), ordered[1:], strict=False):
        changed.note(row, None)
        rest = changed.skip_hidden(whole)
        assert page_of(rest).rows[0][0] == row
        assert changed.sift(rest, page_of(rest)) == [(following, b"stored")]


def test_later_changes_replace_earlier_ones_and_a_clear_drops_them():
    a, b, c, d = IDS[:4]
    layers = [({a: b"1"}, False), ({b: b"2", c: b"2"}, True), ({c: None, d: b"3"}, False)]
    changed = ChangedRows(RowChanges("entries", False, rows, clears=clears) for rows, clears in layers)
    assert changed.first(RowRange("entries"), 9) == [(b, b"2"), (d, b"3")]
    changed.note(c, b"4")
    assert changed.first(RowRange("entries", b, d, reverse=True), 9) == [(c, b"4"), (b, b"2")]

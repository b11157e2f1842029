"""A call fails if it would lose a change of a row, or takes a coroutine for a row."""

import asyncio

import pytest

from coterie import AsyncClusterActor, InvalidRequest, Rows
from coterie.durable.call import call_rows, rows
from coterie.testing import LocalActor


def run(body, count=3):
    """Let a call of a key with the rows 1 to `count` run a function, and return its result."""
    results = []

    class Shelf(AsyncClusterActor[None]):
        lists = Rows[int, list[int]]()

        async def act(self) -> None:
            results.append(await body(self.lists))

    with LocalActor(Shelf, key="ada", rows={Shelf.lists: {number: [number] for number in range(1, count + 1)}}) as shelf:
        shelf.ask(Shelf.act)
    return results[-1]


def test_a_read_that_nobody_awaits_fails_its_call():
    async def body(lists):
        lists.get(1)

    with pytest.raises(InvalidRequest, match=r"write `await self.lists.get\(…\)`"):
        run(body)


@pytest.mark.parametrize("changed", [1, 3], ids=["the oldest copy", "the latest copy"])
def test_a_changed_copy_is_found_although_the_call_reads_more_than_it_can_watch(changed, monkeypatch):
    monkeypatch.setattr(call_rows, "MAX_WATCHED", call_rows.COPY_OVERHEAD)

    async def body(lists):
        for number in (1, 2, 3):
            if (copy := await lists.get(number)) == [changed]:
                copy.append(0)

    with pytest.raises(InvalidRequest, match="has changed its copy of a row"):
        run(body)


@pytest.mark.parametrize("then", [lambda lists: lists.put(1, []), lambda lists: lists.delete(1), lambda lists: lists.clear()])
def test_changed_copies_are_harmless_once_their_row_is_replaced_or_gone(then):
    async def body(lists):
        for copy in await asyncio.gather(lists.get(1), lists.get(1)):
            copy.append(0)
        then(lists)
        return await lists.get(1)

    assert not run(body)


@pytest.mark.parametrize("limit", [-1, 1.0, True])
def test_a_limit_is_a_whole_number_from_0(limit):
    async def body(lists):
        assert await lists.items(limit=0) == []
        await lists.items(limit=limit)

    with pytest.raises(InvalidRequest, match=f"limit={limit}: give a whole number"):
        run(body)


@pytest.mark.parametrize("reverse", [False, True])
def test_a_read_goes_through_several_pages_and_sees_the_changes_of_its_call(reverse, monkeypatch):
    monkeypatch.setattr(rows, "PAGE_ROWS", 2)

    async def body(lists):
        for number in (2, 3, 7, 99):
            lists.delete(number)
        return lists.append([0]), [number for number, _ in await lists.items(reverse=reverse)]

    assert run(body, count=7) == (8, sorted([1, 4, 5, 6, 8], reverse=reverse))

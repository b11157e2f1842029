"""A task gets the outcome of a step only when no other task reads rows, or is about to."""

import asyncio

from coterie.durable.call.read_order import ReadOrder


def test_an_outcome_waits_for_a_whole_series_of_reads():
    events = []

    async def main():
        order = ReadOrder()

        async def reading():
            for _ in range(50):  # The node takes longer than the passes for which a read holds outcomes back afterwards.
                await asyncio.sleep(0)
            events.append("row")

        async def reader():
            for _ in range(2):
                await asyncio.gather(order.read(reading))

        async def stepper():
            await order.admit_outcome()
            events.append("outcome")

        await asyncio.gather(stepper(), reader())

    asyncio.run(main())
    assert events == ["row", "row", "outcome"]

from collections.abc import AsyncIterator

import pytest
from httpx import ASGITransport, AsyncClient

from coterie.testing import in_memory

from .app import app, cluster, end_sale, flags

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
async def client() -> AsyncIterator[AsyncClient]:
    with in_memory(cluster):  # an empty cluster for each test
        async with cluster, AsyncClient(transport=ASGITransport(app), base_url="http://shop") as client:
            yield client


async def test_an_order_gets_one_receipt(client: AsyncClient) -> None:
    assert (await client.get("/receipts/1")).status_code == 404
    await client.post("/orders", json={"number": 1, "email": "first@example.com"})
    assert (await client.post("/orders", json={"number": 1, "email": "again@example.com"})).status_code == 409
    assert (await client.get("/receipts/1")).json() == "first@example.com paid 100"


async def test_a_sale_lowers_the_price_until_the_job_ends_it(client: AsyncClient) -> None:
    await flags.put("sale", True)
    assert (await client.get("/price")).json() == 80
    await end_sale()
    assert (await client.get("/price")).json() == 100

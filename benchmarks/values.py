"""Measures the processor time of publishing typed values, beside another version of coterie.

    python -m benchmarks.values OTHER_PYTHON [ROUNDS [ISOLATION]]

OTHER_PYTHON is an interpreter that has the other version and pydantic. Both versions take turns, and each ratio is the median of the rounds.
Only the application's process counts. With the isolation `thread`, that includes the node. Bytes are not encoded, and show what else has changed.
"""

import datetime as dt
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass
from itertools import product

import pydantic

CALLS = {"publish": 50, "publish_many": 3}  # in a round
BATCH = 1000
NOW = dt.datetime(2026, 1, 2, tzinfo=dt.UTC)


@dataclass
class Order:
    number: int
    customer: str
    price: float
    tags: list[str]
    at: dt.datetime


class OrderModel(pydantic.BaseModel):
    number: int
    customer: str
    price: float
    tags: list[str]
    at: dt.datetime


class CheckedModel(OrderModel):
    """A model with a validator has no shortcut, so each value is read back."""

    @pydantic.field_validator("customer")
    @classmethod
    def stripped(cls, customer: str) -> str:
        return customer.strip()


FIELDS = {"number": 1, "customer": "customer 1", "price": 19.9, "tags": ["new", "gift"], "at": NOW}
VALUES = {
    "bytes": b"x" * 100,
    "dataclass": Order(**FIELDS),
    "pydantic": OrderModel(**FIELDS),
    "validator": CheckedModel(**FIELDS),
    "dict": FIELDS,
}


def serve(isolation: str) -> None:
    """Answer each line `CALL VALUE` with the microseconds for one record."""
    from coterie import Cluster

    addresses = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    settings = {"node_id": "n1", "bootstrap": True, "isolation": isolation, **addresses}
    with tempfile.TemporaryDirectory() as directory, Cluster(data_dir=directory, **settings) as cluster:
        for line in sys.stdin:
            call, name = line.split()
            size = 1 if call == "publish" else BATCH
            publish, value = getattr(cluster, call), VALUES[name] if call == "publish" else [VALUES[name]] * BATCH
            began = time.process_time()
            for _ in range(CALLS[call]):
                publish("orders", value)
            print(1e6 * (time.process_time() - began) / CALLS[call] / size, flush=True)


def main(other: str, rounds: str = "100", isolation: str = "process") -> None:
    from benchmarks.common import Process

    old, new = (Process(python, [python, "-P", __file__, "--serve", isolation]) for python in (other, sys.executable))
    try:
        print(f"{'µs per record':24}{'other':>8}{'this':>8}{'ratio':>8}")
        for call, name in product(CALLS, VALUES):
            turns = [(old, new) if number % 2 else (new, old) for number in range(int(rounds) + 1)]
            times = [{each: float(each.ask(f"{call} {name}")) for each in turn} for turn in turns][1:]  # the first round warms up
            before, after = (statistics.median(each[version] for each in times) for version in (old, new))
            ratio = statistics.median(each[new] / each[old] for each in times)
            print(f"{f'{call} {name}':24}{before:8.2f}{after:8.2f}{ratio:8.2f}")
    finally:
        old.end()
        new.end()


if __name__ == "__main__":
    serve(sys.argv[2]) if sys.argv[1] == "--serve" else main(*sys.argv[1:])

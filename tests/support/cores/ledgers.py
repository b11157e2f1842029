"""A history whose keys have rows that only the tables hold."""

from __future__ import annotations

from coterie.proto.formats import FORMAT_13
from coterie.state.durable.commands import BEGIN_FORMAT
from coterie.state.durable.row_values import RowChanges
from coterie.state.durable.user_rows import number_id
from tests.support.cores.keys import Carts
from tests.support.cores.salvaging import History

LONG = "long" * 200  # only its head and its owner have all of this key


def entries(text: str, *numbers: int, clears: bool = False) -> RowChanges:
    rows = {number_id(number): f'"{text}-{number}"'.encode() for number in numbers}
    return RowChanges("entries", False, rows, max(numbers), clears)


class Ledgers(History):
    """The key "ada" also has cleared rows, which wait for the sweep."""

    def before_commit(self) -> None:
        self.carts = Carts(lambda: self.state, self.do)
        self.do(BEGIN_FORMAT[FORMAT_13]())
        self.carts.join("p")
        self.write("bob", entries("bob", 1, 2, 3))
        self.write(LONG, entries("long", 1))
        self.write("ada", entries("cleared", *range(1, 10)), RowChanges("booked", True, {b"sfirst": b'"booking"'}))
        self.write("ada", entries("ada", 1, 2, clears=True))

    def write(self, key: str, *changes: RowChanges) -> None:
        self.carts.send(key)
        self.carts.handle(key, state=b'"%s-state"' % key[:4].encode(), rows=changes)

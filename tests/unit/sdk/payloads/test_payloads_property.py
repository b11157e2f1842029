"""Hypothesis builds types and values of them. Each value comes back equal, or is refused when it is written."""

import contextlib
import dataclasses
import datetime as dt
import enum
import itertools
import uuid
from decimal import Decimal
from pathlib import Path
from typing import Any, Literal, NamedTuple, Optional
from unittest import mock

import attrs
import msgspec
import pydantic
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from coterie import InvalidRequest
from coterie.sdk.payloads import comparing, decoder, encode, encoder

NUMBERS = itertools.count()
OFFSETS = st.builds(dt.timezone, st.integers(-600, 600).map(lambda minutes: dt.timedelta(minutes=minutes)))


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


@dataclasses.dataclass
class Loose:
    anything: Any


class Case(NamedTuple):
    kind: Any
    values: st.SearchStrategy
    ordinary: bool = True  # then no value may be refused


KEYS = [Case(int, st.integers()), Case(str, st.text(max_size=4)), Case(uuid.UUID, st.uuids()), Case(Colour, st.sampled_from(Colour))]
ORDINARY = [
    *KEYS,
    Case(bool, st.booleans()),
    Case(float, st.floats(allow_nan=False, allow_infinity=False)),
    Case(Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    Case(dt.date, st.dates()),
    Case(dt.datetime, st.datetimes(dt.datetime(2, 1, 1), dt.datetime(9998, 1, 1), timezones=st.none() | OFFSETS)),
    Case(dt.timedelta, st.timedeltas(dt.timedelta(days=-9999), dt.timedelta(days=9999))),
    Case(Path, st.sampled_from([Path("/a"), Path("ü/b")])),
    Case(int | str, st.integers() | st.sampled_from(["1", "a"])),
]
RISKY = [
    Case(float, st.floats() | st.integers(), False),
    Case(bytes, st.binary(max_size=4), False),
    Case(pydantic.SecretStr, st.builds(pydantic.SecretStr, st.text(max_size=4)), False),
    Case(Loose, st.builds(Loose, st.one_of([case.values for case in ORDINARY]) | st.tuples(st.integers()) | st.binary(max_size=2)), False),
    Case(str | dt.date, st.dates() | st.just("2026-01-02"), False),
]


def containers(case):
    kind, values, ordinary = case
    return st.sampled_from(
        [
            Case(list[kind], st.lists(values, max_size=2), ordinary),
            Case(Optional[kind], st.none() | values, ordinary),  # noqa: UP045 - not every kind supports `|`
            Case(tuple[kind, int], st.tuples(values, st.integers()), ordinary),
            Case(tuple[kind, ...], st.lists(values, max_size=2).map(tuple), ordinary),
            *(Case(dict[key.kind, kind], st.dictionaries(key.values, values, max_size=2), ordinary) for key in KEYS),
        ]
    )


def define(library, fields, base=None, **options):
    """Return a new class. `options` are for the field `x` of a pydantic model."""
    name, bases = f"Class{next(NUMBERS)}", (base,) if base else ()
    if library == "dataclass":
        return dataclasses.make_dataclass(name, list(fields.items()), bases=bases)
    if library == "attrs":
        return attrs.make_class(name, {key: attrs.field(type=kind) for key, kind in fields.items()}, bases or (object,))
    if library == "msgspec":
        return msgspec.defstruct(name, list(fields.items()), bases=bases or None, rename="upper")
    described = {key: (kind, pydantic.Field(**options if key == "x" else {})) for key, kind in fields.items()}
    return pydantic.create_model(name, __base__=base, **described)


def instances(cls, **values):
    return st.fixed_dictionaries(values).map(lambda given: getattr(cls, "model_construct", cls)(**given))


@st.composite
def classes(draw, inner):
    library = draw(st.sampled_from(["dataclass", "attrs", "msgspec", "pydantic"]))
    x, y = draw(inner), draw(inner)
    # pydantic reads neither attrs nor msgspec.
    if library == "pydantic" and "Class" in f"{x.kind}{y.kind}":
        library = "dataclass"
    options = draw(st.sampled_from([{}, {"serialization_alias": "ex"}, {"alias": "ex"}, {"exclude": True, "default": None}]))
    ordinary = x.ordinary and y.ordinary and not (library == "pydantic" and "exclude" in options)
    cls = define(library, {"x": x.kind, "y": y.kind}, **options)
    values = instances(cls, x=x.values, y=y.values)
    variant = draw(st.sampled_from(["plain", "plain", "subclass", "union"]))
    if variant == "subclass":
        return Case(cls, values | instances(define(library, {"z": int}, cls), x=x.values, y=y.values, z=st.integers()), False)
    if variant == "union" and library != "msgspec":
        a, b = (define(library, {"x": x.kind, "kind": Literal[tag]}, **options) for tag in "ab")
        return Case(a | b, instances(a, x=x.values, kind=st.just("a")) | instances(b, x=x.values, kind=st.just("b")), ordinary)
    return Case(cls, values, ordinary)


LEAVES = st.sampled_from(ORDINARY) | st.sampled_from(ORDINARY + RISKY)
CASES = st.recursive(LEAVES, lambda inner: inner.flatmap(containers) | classes(inner), max_leaves=4)


@settings(derandomize=True, database=None, suppress_health_check=list(HealthCheck))
@given(classes(CASES), st.data())
def test_a_value_comes_back_equal_or_is_refused_or_is_published_with_a_warning(case, data):
    holder = define("dataclass", {"x": case.kind})
    try:
        read, write = decoder(holder), encoder(holder)
    except InvalidRequest:
        assert not case.ordinary
        return
    log = mock.Mock()
    for value in map(holder, data.draw(st.lists(case.values, min_size=1, max_size=3))):
        for writer in (write, encode):
            try:
                with mock.patch.object(comparing, "_log", log) if writer is encode else contextlib.nullcontext():
                    written = writer(value)
            except InvalidRequest:
                assert not case.ordinary
            else:
                assert (writer is encode and not case.ordinary and log.warning.called) or read(written) == value

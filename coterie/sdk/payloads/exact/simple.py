"""Writes a value without reading it back, if its classes show that it is safe.

Generated expressions visit each part once. As in `shortcuts`, they may leave out any value, but must never accept too much.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Callable, Collection
from functools import lru_cache
from types import MemberDescriptorType
from typing import Any, Final, Union
from zoneinfo import ZoneInfo

import attrs
import msgspec

from coterie.proto.tagged_json import marked
from coterie.sdk.payloads.exact import tags
from coterie.sdk.payloads.exact.containers import has_defaults
from coterie.sdk.payloads.exact.defaults import omits_defaults
from coterie.sdk.payloads.exact.differences import Differences, Snapshot, Written, fields_of, is_fixed_offset
from coterie.sdk.payloads.exact.tag_reader import TagReader
from coterie.sdk.payloads.exact.tag_writer import TagWriter, zone_of
from coterie.sdk.payloads.exact.untagged import untagged_writer
from coterie.sdk.payloads.shapes import Shape, has_fields, is_pydantic, is_struct
from coterie.sdk.payloads.shortcuts import _SHALLOW, JSON_LEAVES, _compares_all, _NoShortcut, _Source
from coterie.sdk.payloads.writing import fixed_fields, may_have_long_number, write, writer
from coterie.transport.interruptions import raise_if_interrupted

_WORTH_A_SNAPSHOT: Final = 512  # Below this many bytes, writing a state again costs about as much as taking and checking a snapshot.

Containers = list[Collection[object]]
Times = dict[int, object]  # `Times` maps the `id` of each datetime that needs a tag to its tagged JSON.
Subclassed = list[tuple[Shape, object]]  # Each instance of a subclass, with the type that its place declares.


class SimpleWriter:
    """The writer of one type. Any thread may use it."""

    def __init__(self, shape: Shape, is_state: bool) -> None:
        self._shape = shape
        self._is_state = is_state
        self._untagged = untagged_writer(shape)
        self._omits_defaults = is_state and any(omits_defaults(each.cls) for each in shape.walk())
        self._hides_parts = any(fields.hides_parts for each in shape.walk() if (fields := fields_of(each.cls)))
        source = _ExactSource(shape)
        self._test = source.compiled_test()
        self._spell = source.compiled_spelling()

    def write(self, value: object, before: Snapshot | None) -> Written | None:
        """Return None, or raise any error, if the value needs the full comparison."""
        instances: list[object] = []  # Each instance has its `__dict__` in `dicts`, and that dict identifies the instance.
        slotted: list[object] = []
        lists: Containers = []  # This list collects sets too.
        dicts: Containers = []
        moments: list[dt.datetime] = []
        subclassed: Subclassed = []
        if not self._test(value, instances, slotted, lists, dicts, moments, subclassed):
            return None
        expected_tags = 0
        hides_parts = self._hides_parts
        if subclassed:
            # No code of the classes around these parts runs, so only the parts themselves are read back.
            parts = [write_tagged(part, shape) for shape, part in subclassed]
            reader = TagReader()
            copies = [reader.read(shape, None, data) for (shape, _), data in zip(subclassed, parts, strict=True)]
            found = Differences([part for _, part in subclassed], copies, "")
            if found.loss or found.conversions or found.unset or found.has_shared_parts:
                return None
            expected_tags = sum(map(tags.count, parts))
            hides_parts |= not found.add_holders(slotted, lists, dicts)
        holders = [*slotted, *lists, *dicts]
        if len(set(map(id, holders))) < len(holders):  # One object appears in two places of the value.
            return None
        times = _tagged_times(moments, before.times if before else {}) if moments else {}
        if not (times or subclassed or self._omits_defaults):
            data = self._untagged(value)
            has_foreign_tags = tags.is_tagged(data)
        else:
            # The ids of asks hash the JSON of arguments, so that must stay as `TagWriter` writes it.
            data = write(self._spell(value, times)) if self._is_state and not subclassed else write_tagged(value, self._shape)
            data = marked(data) if self._is_state else data
            has_foreign_tags = tags.count(data) != expected_tags + sum(map(times.__contains__, map(id, moments)))
        if has_foreign_tags or may_have_long_number(data):
            return None
        if not self._is_state or hides_parts or len(data) < _WORTH_A_SNAPSHOT:
            return Written(data, value, None, any(_differs_from_base(*each) for each in subclassed) if subclassed else False)
        return Written(data, value, Snapshot(value, instances + slotted, lists + dicts, dicts, times))


def _differs_from_base(base: Shape, part: object) -> bool:
    return not isinstance(part, tuple) and _compares_all(base.cls) and _compares_all(type(part))


def write_tagged(value: object, shape: Shape, keeps_tags: bool = False) -> bytes:
    """Write what `TagWriter` writes, but visit only the items that may need a tag."""
    return TagWriter(keeps_tags, _whole_writer).write(value, shape)


@lru_cache(maxsize=4096)
def _whole_writer(shape: Shape) -> Callable[[object], msgspec.Raw | None]:
    classes = [each.cls for each in shape.walk()]
    # `TagWriter` writes all fields of these classes, by their names.
    if any(omits_defaults(cls) or fixed_fields(cls) or (is_struct(cls) and cls.__struct_config__.array_like) for cls in classes):
        return lambda part: None
    # msgspec sorts the fields of attrs, so they are spelled out. A model beside them would then get the floats of msgspec.
    has_attrs = any(map(attrs.has, classes))
    if has_attrs and any(map(is_pydantic, classes)):
        return lambda part: None
    source = _ExactSource(shape)
    test = source.compiled_test()
    spell = source.compiled_spelling()
    write_part: Callable[[object], bytes] = (lambda part: write(spell(part, {}))) if has_attrs else writer(shape.cls)

    def write_whole(part: object) -> msgspec.Raw | None:
        ignored: list[object] = []
        moments: list[dt.datetime] = []
        subclassed: Subclassed = []
        try:
            is_simple = test(part, ignored, ignored, ignored, ignored, moments, subclassed)
            may_need_tag = subclassed or (moments and any(zone_of(each) is not None for each in moments))
            if is_simple and not may_need_tag and not tags.is_tagged(data := write_part(part)):
                return msgspec.Raw(data)
        except Exception as error:  # noqa: BLE001 - `TagWriter` names the cause.
            raise_if_interrupted(error)
        return None

    return write_whole


def _tagged_times(moments: list[dt.datetime], known: Times) -> Times:
    """Write the times that need a tag. Known tags hold, as times are immutable."""
    times: Times = {}
    for moment in moments:
        if (tag := known.get(identity := id(moment)) or _tag_of(moment)) is not None:
            times[identity] = tag
    return times


def _tag_of(moment: dt.datetime) -> msgspec.Raw | None:
    zone = moment.tzinfo
    has_key = type(zone) is ZoneInfo and zone is ZoneInfo(zone.key)  # A zone that was loaded from a file may claim any key.
    if not has_key and not (is_fixed_offset(zone) and not (moment.utcoffset() or dt.timedelta()).microseconds):
        raise _NoShortcut
    if (extras := zone_of(moment)) is None:
        return None
    return msgspec.Raw(write({tags.CLASS: "datetime", tags.VALUE: moment.isoformat(), **extras}))


def _is_json(value: Any, lists: Containers, dicts: Containers, depth: int = _SHALLOW) -> bool:
    """Like `is_plain`, but also collect the containers."""
    cls = type(value)
    if cls is dict and {str}.issuperset(map(type, value)):
        dicts.append(value)
        value = value.values()
    elif cls is list:
        lists.append(value)
    else:
        return cls in JSON_LEAVES or (cls is float and value - value == 0)
    for part in value:  # noqa: SIM110 - `all` with a generator would be slower.
        if type(part) not in JSON_LEAVES and not (depth and _is_json(part, lists, dicts, depth - 1)):
            return False
    return True


class _ExactSource(_Source):
    """Accepts no conversion and no attribute that is no field.

    Its test collects the parts that can change, the times that may need a tag, and the instances of subclasses.
    `append` returns None, so `not` makes it true.
    """

    def __init__(self, shape: Shape) -> None:
        super().__init__(for_pydantic=any(is_pydantic(each.cls) for each in shape.walk()))
        self._shape = shape
        self.names["is_json"] = _is_json

    def compiled_test(self) -> Callable[..., bool]:
        test = "False" if has_defaults(self._shape) else self.test(self._shape, "value")
        compiled: Callable[..., bool] = eval(f"lambda value, instances, slotted, lists, dicts, moments, subclassed: {test}", self.names)
        return compiled

    def compiled_spelling(self) -> Callable[[object, Times], object]:
        """Call it after `compiled_test`."""
        compiled: Callable[[object, Times], object] = eval(f"lambda value, times: {self.spelled(self._shape, 'value')}", self.names)
        return compiled

    def _test(self, shape: Shape, value: str) -> str:
        if shape.cls is float:
            return f"type({value}) is float and {value} - {value} == 0"
        if shape.cls is dt.datetime:
            needs_no_tag = f"({value}.tzinfo is None or {value}.tzinfo is UTC) and not {value}.fold"
            return f"type({value}) is {self._name(dt.datetime)} and ({needs_no_tag} or not moments.append({value}))"
        test = super()._test(shape, value)
        if not has_fields(shape.cls):
            return test
        cls = self._name(shape.cls)
        return (
            f"{test} or type({value}) is not {cls} and isinstance({value}, {cls}) and not subclassed.append(({self._name(shape)}, {value}))"
        )

    def _plain(self, value: str) -> str:
        return f"is_json({value}, lists, dicts)"

    def _parts(self, shape: Shape, value: str) -> str:
        if shape.cls is set and shape.arg(0).hint in (str, int):
            test = f"{self._name(frozenset({shape.arg(0).cls}).issuperset)}(map(type, {value}))"
        else:
            test = super()._parts(shape, value)
        # A tuple is immutable, and `is_json` collects plain containers itself.
        if issubclass(shape.cls, tuple) or test == self._plain(value):
            return test
        found = {list: "lists", set: "lists", dict: "dicts"}.get(shape.cls, "instances" if shape.cls.__dictoffset__ else "slotted")
        return f"{test} and not {found}.append({value})"

    def _fields(self, shape: Shape, value: str) -> list[str]:
        cls = shape.cls
        if not cls.__dictoffset__:
            return super()._fields(shape, value)
        if (fields := fields_of(cls)) is None or issubclass(cls, tuple):
            raise _NoShortcut
        own = self._name()
        in_dict = [name for name in shape.fields if not isinstance(getattr(cls, name, None), MemberDescriptorType)]
        tests = [f"(len({own} := {value}.__dict__) == {len(in_dict)} or {own}.keys() <= {self._name(fields.known)})"]
        for name, field in shape.fields.items():
            # A default that only the class has raises KeyError here, because that default would not be written.
            tests.append(self.test(field.shape, f"{own}[{name!r}]" if name in in_dict else f"{value}.{name}"))
        return [*tests, f"not dicts.append({own})"]

    def spelled(self, shape: Shape, value: str) -> str:
        """Return an expression that adds the tags and defaults to an accepted value."""
        cls = shape.cls
        if shape not in self.accepted or cls in self._entered:
            return value
        if not any(each.cls is dt.datetime or omits_defaults(each.cls) or attrs.has(each.cls) for each in shape.walk()):
            return value
        if cls is dt.datetime:
            return f"times.get(id({value}), {value})"
        if cls is Union:
            present = next(each for each in shape.args if each.cls is not type(None))
            return f"(None if {value} is None else {self.spelled(present, value)})"
        item = self._name()
        if cls in (list, tuple):
            return f"[{self.spelled(shape.arg(0), item)} for {item} in {value}]"
        if cls is dict:
            return f"{{key: {self.spelled(shape.arg(1), item)} for key, {item} in {value}.items()}}"
        self._entered.append(cls)
        parts = {field.key: self.spelled(field.shape, f"{value}.{name}") for name, field in shape.fields.items()}
        self._entered.pop()
        if issubclass(cls, tuple):
            return f"[{', '.join(parts.values())}]"
        if is_struct(cls) and (config := cls.__struct_config__).tag is not None:
            parts = {config.tag_field: self._name(config.tag), **parts}
        return "{" + ", ".join(f"{key!r}: {part}" for key, part in parts.items()) + "}"

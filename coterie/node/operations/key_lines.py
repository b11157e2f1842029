"""Writes and reads one line of `coterie actors export`.

Values pass as text, since decoding could round their numbers. A timer has `call` or `digest` only if its other fields don't determine them.
"""

from __future__ import annotations

import base64
import contextlib
import json
import re
import unicodedata
from collections.abc import Iterable
from hashlib import blake2b
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, NamedTuple

import msgspec
from msgspec import Meta, Raw

from coterie.actors.errors import InvalidRequest
from coterie.node.operations.actor_calls import Document
from coterie.proto.packing import pack
from coterie.proto.record_batch import CLASS_HEADER, CRON_HEADER, EXACT_HEADER, MAX_NAME, UNPLANNED_HEADER, UNSET_HEADER
from coterie.proto.shown_arguments import arguments_document
from coterie.state.durable.messages import (
    MAX_DATA,
    MAX_GROWN_STATE,
    MAX_KEY,
    METHOD,
    NO_STATE,
    TimerChange,
    calendar_digest,
    cron_in,
    method_in,
)
from coterie.state.durable.repairs import ImportedKey, ImportedShelf
from coterie.state.durable.row_values import MAX_ROW_ID, MAX_SHELVES
from coterie.state.durable.shown import Shown, check_labels
from coterie.state.durable.user_rows import TEXT, number_id
from coterie.state.jobs import schedules
from coterie.transport.escaping import escaped_json
from coterie.transport.json_text import compact_json, is_canonical
from coterie.transport.state_json import as_stored, state_as_json, state_from_compact, state_from_json

if TYPE_CHECKING:
    from coterie.state.durable.key_queries import KeyReport
    from coterie.state.durable.timers import Timer

MAX_LINE: Final = 12 << 20  # A line has at most this many bytes, since its command must fit into one request.
USUAL_LINE: Final = 64 << 10  # A line of at most this many bytes exceeds no limit for a state, a message or the number of timers.
USUAL_BRACKETS: Final = 200  # A usual value has at most this many arrays and objects, which bounds its depth.
MAX_TIMERS: Final = 100_000  # One key has at most this many timers, as in `KeyCommits`.
LATEST: Final = 253_402_400_000  # This limit in Unix seconds lies just after the year 9999, so a time in milliseconds is refused.
_SCHEDULE: Final = ("name", "due", "every", "cron", "tz", "planned")  # A line takes these fields from the route unchanged.
_ODD_FLOAT: Final = re.compile(rb"(?:^|[:,\[])-?(?:[0-9.]+e|0\.0000)")  # This may also match within a string, which only costs time.
_OF_MANY: Final = re.compile(r"(\w*)\[([0-9]+)\]")  # This pattern matches the name of one value of `*args`, such as `args[0]`.


class _Argument(msgspec.Struct, forbid_unknown_fields=True):
    name: str
    value: Raw = Raw()
    data: bytes | None = None


# An unknown field may come from a later version, and change when the timer fires.
class _Timer(msgspec.Struct, forbid_unknown_fields=True, rename={"cls": "class"}):
    name: str
    due: Annotated[float, Meta(ge=0.001, le=LATEST)]
    every: Annotated[float, Meta(ge=0.01, le=LATEST)] | None = None
    cron: str | None = None
    tz: str = "UTC"
    planned: bool = True  # If this is false, `due` is not a tick, and a process must plan the next tick.
    method: Annotated[str, Meta(min_length=1)] | None = None
    arguments: list[_Argument] = []
    call: bytes | None = None
    cls: str | None = None
    message: Raw = Raw()
    exact: str = ""  # This text is the JSON of the message with tags, if it has a time zone.
    unset: str = ""  # This text names the unset fields of the models in the message or the arguments.
    digest: Annotated[str, Meta(pattern=r"^[0-9a-f]{0,32}\Z")] = ""


class _Shelf(msgspec.Struct, forbid_unknown_fields=True):
    ids: Literal["int", "str"]
    count: Annotated[int, Meta(ge=0, le=1 << 62)]
    last: Annotated[int, Meta(ge=0, le=(1 << 63) - 1)] | None = None
    lost: bool = False


class _Row(msgspec.Struct, forbid_unknown_fields=True):
    key: str | int
    of: str
    id: str | Annotated[int, Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
    value: Raw


class _Shown(msgspec.Struct, forbid_unknown_fields=True, rename={"cls": "class"}):
    value: Raw
    cls: Annotated[str, Meta(max_length=4096)] | None = None


class _AnyLine(msgspec.Struct):
    of: Raw = Raw()  # Only the line of a row has this field.


class _Line(msgspec.Struct, forbid_unknown_fields=True):
    key: str | int
    state: Raw = Raw()  # A missing state is empty, whereas null is a valid state.
    lost: bool = False
    timers: Annotated[list[_Timer], Meta(max_length=MAX_TIMERS)] = []
    rows: dict[str, _Shelf] | None = None
    inconsistent: bool = False
    shown: _Shown | None = None
    labels: dict[str, str] | None = None


class _UsualArgument(msgspec.Struct, forbid_unknown_fields=True):
    name: str
    value: Raw


# The limits of this class and the next count characters, each of which has up to four bytes.
class _UsualTimer(msgspec.Struct, forbid_unknown_fields=True):
    name: Annotated[str, Meta(min_length=1, max_length=MAX_NAME // 4)]
    due: Annotated[float, Meta(ge=0.001, le=LATEST)]
    method: str
    every: Annotated[float, Meta(ge=0.01, le=LATEST)] | None = None
    arguments: list[_UsualArgument] = []


class _UsualLine(msgspec.Struct, forbid_unknown_fields=True):
    key: Annotated[str, Meta(min_length=1, max_length=MAX_KEY // 4)]
    state: Raw
    timers: list[_UsualTimer] = []


class KeyLine(NamedTuple):
    imported: ImportedKey
    shelves: dict[str, ImportedShelf] | None  # The field is None if the line says nothing about rows.
    shown: Shown | None = None


class RowLine(NamedTuple):
    key: str
    name: str
    row: bytes
    data: bytes

    @property
    def is_text(self) -> bool:
        return self.row.startswith(TEXT)


class Marked(ValueError):
    """The export has marked a line, so a person must decide. The text says how."""


_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))
_LINE: Final = msgspec.json.Decoder(_Line)
_USUAL_LINE: Final = msgspec.json.Decoder(_UsualLine)
_ROW: Final = msgspec.json.Decoder(_Row)
_ANY_LINE: Final = msgspec.json.Decoder(_AnyLine)
_NAMED: Final = msgspec.msgpack.Decoder(dict[str, bytes])
_ARGUMENTS: Final = msgspec.json.Decoder(list[_Argument])


# -- writing ----------------------------------------------------------------------------------------------------------------------


def write_line(key: Document, timers: Iterable[Document], is_consistent: bool = True) -> bytes:
    """Return the line for a key and its timers, as GET /actor-key has them."""
    state = b"" if key["data"] is None else b',"state":' + state_as_json(base64.b64decode(key["data"]))
    state += b',"lost":true' if "lost" in key else b""
    state += b"" if is_consistent else b',"inconsistent":true'
    if "shown" in key:
        value = state_as_json(base64.b64decode(key["shown"]["data"]))
        state += b',"shown":{"class":%b,"value":%b}' % (_compact(key["shown"]["class"]), value)
    if "labels" in key:
        state += b',"labels":' + _compact(key["labels"])
    if "rows" in key:
        state += b',"rows":' + _compact({shelf["name"]: _written_shelf(shelf) for shelf in key["rows"]})
    return b'{"key":%b%b,"timers":[%b]}\n' % (_compact(key["key"]), state, b",".join(map(_written_timer, timers)))


def usual_line(report: KeyReport) -> str | None:
    """Return what `write_line` would write for a key, or None if the key is unusual.

    A usual key has no rows and no waiting messages, and shows nothing.
    Its timers call methods, and have no `cron`. Its values need no escapes and no tags.
    """
    head = report.head
    state = report.state
    if head is None or head.shelves or head.shows or head.waiting or report.next_timer or state is None or not _is_usual_value(state):
        return None
    timers = [_usual_timer(timer) for timer in report.timers]
    if None in timers:
        return None
    line = msgspec.json.encode({"key": head.key, "state": Raw(state), "timers": timers}).decode()
    return None if '"$' in line or "\\u" in line or not line.isprintable() else line + "\n"


def _is_usual_value(data: bytes) -> bool:
    # The deepest nesting that a parser accepts depends on its caller's stack. So the node could write a line that no import reads.
    return data.count(b"[") + data.count(b"{") <= USUAL_BRACKETS and is_canonical(data)


def _usual_timer(timer: Timer) -> Document | None:
    method = method_in(timer.headers)
    if not method or cron_in(timer.headers) or timer.due > LATEST * 1000 or timer.every > LATEST * 1000:
        return None
    try:
        named = _NAMED.decode(timer.data)
    except msgspec.DecodeError, ValueError:
        return None
    arguments = []
    for name, value in named.items():
        # `write_line` takes arguments through Python's `json`, which spells very large and very small floats in another way.
        if not name.isidentifier() or not _is_usual_value(value) or _ODD_FLOAT.search(value):
            return None
        arguments.append({"name": name, "value": Raw(value)})
    if msgspec.msgpack.encode(named) != timer.data:
        return None
    fields: Document = {"name": timer.name, "due": timer.due / 1000, "every": timer.every / 1000 or None}
    if timer.every and timer.digest and timer.digest != _usual_digest(timer.every, timer.data, method, None):
        fields["digest"] = timer.digest
    fields["method"] = method
    fields["arguments"] = arguments
    return fields


def _written_shelf(shelf: Document) -> Document:
    fields = {field: shelf[field] for field in ("ids", "count", "last") if shelf[field] is not None}
    return fields | {"lost": True} if shelf["lost"] else fields


def write_rows(key: str, name: str, items: Iterable[Document]) -> list[bytes]:
    """Return a line for each item of GET /actor-rows."""
    start = b'{"key":%b,"of":%b' % (_compact(key), _compact(name))
    return [b'%b,"id":%b,"value":%b}\n' % (start, _compact(each["id"]), state_as_json(base64.b64decode(each["data"]))) for each in items]


def _written_timer(timer: Document) -> bytes:
    data = base64.b64decode(timer["data"])
    fields: dict[str, object] = {field: timer[field] for field in _SCHEDULE if field in timer}
    digest = timer.get("digest")
    if digest and timer["every"] and digest != _usual_digest(_milliseconds(timer["every"]), data, timer["method"], timer["class"]):
        fields["digest"] = digest
    fields |= {field: timer[field] for field in ("exact", "unset") if field in timer}
    if not timer["method"]:
        return b'%b,"message":%b}' % (_compact(fields | {"class": timer["class"]})[:-1], state_as_json(data))
    fields |= {"method": timer["method"], "arguments": timer["arguments"]}
    with contextlib.suppress(ValueError, msgspec.DecodeError):
        if _packed(_ARGUMENTS.decode(_compact(timer["arguments"]))) == data:
            return _compact(fields)
    return _compact(fields | {"call": timer["data"]})


def _compact(value: object) -> bytes:
    return escaped_json(_ENCODER.encode(value)).encode()


# -- reading ----------------------------------------------------------------------------------------------------------------------


def read_line(text: bytes) -> KeyLine | RowLine:
    """Check and convert a line in UTF-8. Raises ValueError."""
    _check_size("it", text, MAX_LINE)
    try:
        compact = compact_json(text)
    except json.JSONDecodeError as error:
        raise ValueError(f"it is no complete JSON object ({error.msg}: column {error.colno})") from None
    return read_usual_line(compact) or read_any_line(compact)


def read_usual_line(compact: bytes) -> KeyLine | None:
    """Convert a short line with a state and timers that call methods, or return None.

    `read_any_line` gives the same result for each line that this accepts, and explains what is wrong with the others.
    """
    if len(compact) > USUAL_LINE or b'"$' in compact:
        return None
    try:
        line = _USUAL_LINE.decode(compact)
    except msgspec.DecodeError:
        return None
    timers = {}
    for timer in line.timers:
        method = timer.method
        if timer.name in timers or not (method.isascii() and method.isidentifier()):
            return None
        named = {}
        for argument in timer.arguments:
            if argument.name in named or not argument.name.isidentifier():
                return None
            named[argument.name] = as_stored(bytes(argument.value))
        data = msgspec.msgpack.encode(named)
        every = _milliseconds(timer.every)
        digest = _usual_digest(every, data, method, None) if every else ""
        timers[timer.name] = TimerChange(timer.name, data, {CLASS_HEADER: method + METHOD}, 0, _milliseconds(timer.due), every, digest)
    return KeyLine(ImportedKey(line.key, as_stored(bytes(line.state)), tuple(timers.values())), None)


def read_any_line(compact: bytes) -> KeyLine | RowLine:
    """Convert any result of `compact_json`. Raises ValueError."""
    try:
        line = _ROW.decode(compact) if _ANY_LINE.decode(compact).of else _LINE.decode(compact)
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None
    key = str(line.key)
    _check_size("its key", key.encode(), MAX_KEY, least=1)
    if isinstance(line, _Row):
        return _read_row(key, line)
    if line.lost and line.state:
        raise ValueError('it has both "state" and "lost"')
    if not (line.lost or line.state or line.timers or line.shown or line.labels):  # Overwriting with such a line would delete the key.
        raise ValueError('it has neither "state" nor "timers"')
    if len({timer.name for timer in line.timers}) < len(line.timers):
        raise ValueError("two of its timers have the same name")
    state = state_from_compact(bytes(line.state))[1] if line.state else None
    _check_size("its state", state or b"", MAX_GROWN_STATE)
    return KeyLine(
        ImportedKey(key, NO_STATE if line.lost else state, tuple(map(_read_timer, line.timers))), _read_shelves(line), _read_shown(line)
    )


def _read_shown(line: _Line) -> Shown | None:
    try:
        labels = check_labels(line.labels)
    except InvalidRequest as error:
        raise ValueError(str(error)) from None
    if line.shown is None:
        return Shown(labels=labels) if labels else None
    data = state_from_compact(bytes(line.shown.value))[1]
    _check_size("its shown value", data, MAX_DATA)
    return Shown(data, line.shown.cls or "", labels)


def _read_row(key: str, line: _Row) -> RowLine:
    _check_size("the name of its rows", line.of.encode(), MAX_NAME, least=1)
    row = TEXT + line.id.encode() if isinstance(line.id, str) else number_id(line.id)
    _check_size("its id", row[1:], MAX_ROW_ID)
    data = state_from_compact(bytes(line.value))[1]
    _check_size("its value", data, MAX_DATA)
    return RowLine(key, line.of, row, data)


def _read_shelves(line: _Line) -> dict[str, ImportedShelf] | None:
    if line.inconsistent:
        remedy = 'pause the class and export again, or check the key and remove "inconsistent":true'
        raise Marked(f"the key changed during its export, so its state and its rows may disagree; {remedy}")
    if line.rows is None:
        return None
    if line.rows and not (line.state or line.lost):
        raise ValueError('it has "rows", but no "state"')
    for name, shelf in line.rows.items():
        if shelf.lost:
            remedy = 'add the missing rows or correct the state, and remove "lost":true from its "rows"'
            raise Marked(f"damage on a disk has destroyed some of the rows {name!r:.80}; {remedy}")
        _check_size("the name of its rows", name.encode(), MAX_NAME, least=1)
    if sum(shelf.count > 0 for shelf in line.rows.values()) > MAX_SHELVES:
        raise ValueError(f"it has rows with more than {MAX_SHELVES} names")
    return {name: ImportedShelf(shelf.ids == "str", shelf.count, shelf.last or 0) for name, shelf in line.rows.items()}


def _check_size(what: str, data: bytes, most: int, least: int = 0) -> None:
    if not least <= len(data) <= most:
        raise ValueError(f"{what} has more than {most:,} bytes" if data else f"{what} is empty")


def _read_timer(timer: _Timer) -> TimerChange:
    _check_size("the name of a timer", timer.name.encode(), MAX_NAME, least=1)
    # Python stores names in the normal form NFKC.
    if timer.method and not (timer.method.isidentifier() and unicodedata.is_normalized("NFKC", timer.method)):
        raise ValueError(f"{timer.method!r:.80} can't be the name of a method")
    if timer.method and not (timer.message or timer.cls):
        data = _call_of(timer)
    elif timer.message and not (timer.method or timer.arguments or timer.call):
        data = state_from_json(bytes(timer.message))[1]
    else:
        raise ValueError(f'its timer {timer.name!r} needs either "method" with "arguments", or "class" with "message"')
    _check_size(f"the message of its timer {timer.name!r}", data + (timer.exact + timer.unset).encode(), MAX_DATA)
    if timer.cron is not None:
        return _with_calendar(timer, timer.cron, data)
    every = _milliseconds(timer.every)
    digest = (timer.digest or _usual_digest(every, data, timer.method, timer.cls)) if every else ""
    return TimerChange(
        timer.name,
        data,
        _headers(timer.method, timer.cls, timer.exact, timer.unset),
        at=_milliseconds(timer.due),
        every=every,
        digest=digest,
    )


def _with_calendar(timer: _Timer, cron: str, data: bytes) -> TimerChange:
    if timer.every:
        raise ValueError(f'its timer {timer.name!r} has both "every" and "cron"')
    try:
        schedule = schedules.cron(cron, timer.tz, is_stored=True)
    except InvalidRequest as error:
        raise ValueError(f"its timer {timer.name!r} has {error}") from None
    headers = (
        (_headers(timer.method, timer.cls, timer.exact, timer.unset) or {})
        | {CRON_HEADER: schedule}
        | ({} if timer.planned else {UNPLANNED_HEADER: str(_milliseconds(timer.due))})
    )
    return TimerChange(timer.name, data, headers, at=_milliseconds(timer.due), digest=calendar_digest(schedule))


def _milliseconds(seconds: float | None) -> int:
    return round((seconds or 0) * 1000)


def _headers(method: str | None, cls: str | None, exact: str = "", unset: str = "") -> dict[str, str] | None:
    label = method + METHOD if method else cls
    return {name: value for name, value in ((CLASS_HEADER, label), (EXACT_HEADER, exact), (UNSET_HEADER, unset)) if value} or None


def _call_of(timer: _Timer) -> bytes:
    if timer.call is None:
        return _packed(timer.arguments)
    stored = _ARGUMENTS.decode(_compact(arguments_document(timer.call)))
    if _comparable(stored) != _comparable(timer.arguments):  # The call takes precedence, so an edit of the arguments would be ignored.
        raise ValueError(f'the "arguments" of its timer {timer.name!r} differ from its "call", which you must remove to change them')
    return timer.call


def _comparable(arguments: list[_Argument]) -> list[object]:
    return [(each.name, each.data, json.loads(bytes(each.value) or b"null")) for each in arguments]


def _packed(arguments: list[_Argument]) -> bytes:
    """Return the named form of a call. See `task_codec`."""
    named: dict[str, Any] = {}
    for argument in arguments:
        if bool(argument.value) == (argument.data is not None):
            raise ValueError(f'the argument {argument.name!r:.80} needs either "value" or "data"')
        data = as_stored(bytes(argument.value)) if argument.data is None else argument.data
        of_many = _OF_MANY.fullmatch(argument.name)
        name = of_many[1] if of_many else argument.name
        if not name.isidentifier():  # Without its parameter's annotation, the value could arrive as another type.
            raise ValueError(f'the argument {argument.name!r:.80} names no parameter, so it needs the "call" that version 0.8.0 exports')
        if not of_many and name not in named:
            named[name] = data
        elif of_many and isinstance(values := named.setdefault(name, []), list) and len(values) == int(of_many[2]):
            values.append(data)
        else:
            raise ValueError(f"the argument {argument.name!r:.80} is repeated or out of order")
    return pack(named)


def _usual_digest(every: int, data: bytes, method: str | None, cls: str | None) -> str:
    """Return the digest that `self.timers.set` gives plain, positional values.

    With another digest, a method that sets the same timer again would drop its waiting tick.
    """
    try:  # `data` is encoded anew, because a tool may have saved the same values with other escapes.
        if method:
            values = {name: json.loads(each) for name, each in msgspec.msgpack.decode(data, type=dict[str, bytes]).items()}
            in_order = _in_order([list(values.values()), {}])
            data = pack({name: msgspec.json.encode(value) for name, value in values.items()})
        else:
            message = json.loads(data)
            in_order = _in_order(message)
            data = msgspec.json.encode(message)
    except ValueError, RecursionError, msgspec.DecodeError:
        in_order = b""
    of_content = blake2b(in_order + bytes(sorted(data)), digest_size=16).digest()
    return blake2b(pack((every, of_content, _headers(method, cls))), digest_size=8).hexdigest()


def _in_order(value: object) -> bytes:
    if isinstance(value, dict):
        return pack(sorted((_in_order(key), _in_order(each)) for key, each in value.items()))
    return pack(list(map(_in_order, value))) if isinstance(value, list) else msgspec.json.encode(value)

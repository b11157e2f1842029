"""Encodes the messages and the replies of an actor."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import cache, lru_cache, partial
from types import NoneType
from typing import Any, Final, NamedTuple

from coterie.actors.errors import InvalidRequest, PayloadTooLarge, UndecodablePayload
from coterie.proto.record_batch import CLASS_HEADER, EXACT_HEADER, UNSET_HEADER
from coterie.sdk import payloads
from coterie.sdk.payloads import renames
from coterie.sdk.payloads.exact import ExactCodec
from coterie.sdk.payloads.exact.differences import Differences
from coterie.sdk.payloads.exact.tags import without_tags
from coterie.sdk.payloads.numbering import BY_CLASS, NO_PATHS, numbering_at
from coterie.sdk.payloads.record_classes import BINARY, BYTES, SCALARS, Member, holds, label_of, names_taken_by, only_fitting, other_class
from coterie.sdk.payloads.shapes import Shape, has_fields
from coterie.sdk.payloads.unset import mark_unset
from coterie.state.durable.messages import MAX_DATA, label_in

# This text replaces the class name of a reply that only has the form with type tags. A caller of 0.6.0 quotes the text in its error.
_ONLY_EXACT: Final = "a reply of coterie 0.7.0"
# A result with this header is the ordinary JSON of a reply once its tags are dropped. The header has the class name of that reply.
_PLAIN_HEADER: Final = "coterie-plain"
ANY_JSON: Final = payloads.decoder()
_UNTAGGED: Final = (*SCALARS, *BINARY)
_UNCHANGED: Final = (int, str, bool, NoneType)


class Encoded(NamedTuple):
    data: bytes
    headers: dict[str, str] | None

    def without_details(self) -> Encoded:
        """Return a message without the headers for its time zones and its unset fields."""
        kept = {name: text for name, text in (self.headers or {}).items() if name not in (EXACT_HEADER, UNSET_HEADER)}
        return Encoded(self.data, kept or None)


def limited(what: str, data: bytes) -> bytes:
    if len(data) > MAX_DATA:
        raise PayloadTooLarge(
            f"the {what} has {len(data):,} bytes, and the limit is {MAX_DATA:,}; keep large data in a database, and send its id"
        )
    return data


def _only_exact(data: bytes) -> Encoded:
    return Encoded(limited("reply", data), {CLASS_HEADER: _ONLY_EXACT, EXACT_HEADER: ""})


@lru_cache(maxsize=4096)
def _encoder(cls: type) -> Callable[[object], bytes]:
    """Return an encoder for a reader of the same class, which `publish` can't assume."""
    return payloads.encoder(cls) if has_fields(cls) and not getattr(cls, "__parameters__", ()) else payloads.encode


def encode_message(value: object, what: str = "message") -> Encoded:
    """Encode a message without its details. Raises InvalidRequest or PayloadTooLarge."""
    name = label_of(value)
    cls: type = type(value)
    return Encoded(limited(what, _encoder(cls)(value)), {CLASS_HEADER: name} if name else None)


@lru_cache(maxsize=4096)
def _exact_codec(shape: Shape) -> ExactCodec:
    return ExactCodec(shape.hint, "message")


class Classes:
    """The types that an annotation lists. `Any` lists none. Raises InvalidRequest.

    Args:
        method: The name of the annotated method, for errors.

    Attributes:
        unchanged: A reply of exactly one of these classes is immutable, and decoding gives an equal value of its class.
    """

    def __init__(self, hint: object, method: str = "on_receive") -> None:
        self.hint = hint
        self._method = method
        self._numbering: str | None = None
        # The exact codec is created on first use, which can raise `InvalidRequest`.
        self._exact = cache(partial(ExactCodec, hint, "reply", MAX_DATA))
        self._shape = shape = Shape(hint)
        self._members = [] if shape.cls is object else [Member(each) for each in shape.members]
        # Any other annotation may convert a value, as `float` and a validator do.
        self.unchanged = (
            _UNCHANGED if hint is object else tuple(each for each in _UNCHANGED if each is (NoneType if hint is None else hint))
        )
        self._has_json_form = False
        self._by_name: dict[str, list[Member]] = {}
        for member in self._members:
            for name in names_taken_by(member.shape):
                same = self._by_name.setdefault(name, [])
                if name and same and not member.shape.choices:
                    raise InvalidRequest(f"two types of {self} have the name {name!r}, and a message carries no more than that; rename one")
                same.append(member)

    def __str__(self) -> str:
        return " | ".join(str(member.shape) for member in self._members) or "no classes"

    @property
    def numbering(self) -> str:
        """The numbering of a step's results or of a signal, whose names may vary."""
        if self._numbering is None:
            self._numbering = numbering_at(NO_PATHS, self.hint, subclasses=True)
        return self._numbering

    def numbering_of_record(self, headers: dict[str, str] | None) -> str:
        """Return the numbering of the type that takes a topic's record."""
        return numbering_at(BY_CLASS, self._shape_for(label_in(headers)).hint)

    def lists(self, cls: type) -> bool:
        return any(member.shape.cls is cls for member in self._members)

    def decode(self, data: bytes, headers: dict[str, str] | None, from_topic: bool = False) -> Any:
        """Return a value as the class that was sent. Raises UndecodablePayload."""
        name = label_in(headers)
        details = headers if headers and not from_topic else {}
        unset = details.get(UNSET_HEADER, "")  # Only a message that was written from instances has this header.
        shape, decode = self._shape_for(name), partial(self._decode_named, name, from_topic)
        value = renames.read(shape, decode, data, is_lenient=not name)
        if unset and not name and not has_fields(type(value)):  # A dict that is read as a class stays lenient, since its keys had no class.
            renames.refuse_renamed(shape, decode, renames.with_current_fields(shape, data), value)
        if (exact := details.get(EXACT_HEADER)) and self._members:
            value = self._with_zones(name, value, exact.encode())
        mark_unset(value, unset)
        return value

    def _with_zones(self, name: str, value: object, exact: bytes) -> object:
        """Read a message again with its time zones, if those fit."""
        with contextlib.suppress(InvalidRequest, UndecodablePayload):
            codec = _exact_codec(self._shape_for(name))
            detailed = renames.read(codec.shape, codec.decode, exact, is_lenient=True)
            # The sender has inferred the type of a container. A receiver with another type could take its tags for data.
            if (name and has_fields(type(value))) or not Differences(value, detailed, "").loss:
                return detailed
        return value

    def _decode_named(self, name: str, from_topic: bool, data: bytes) -> Any:
        if not self._members and name in ("", BYTES):
            return data if name or from_topic else ANY_JSON(data)
        # A mailbox message without a class name is plain data, such as a dict or a number, so the plain types are tried first.
        if not name and not from_topic and "" in self._by_name:
            try:
                return only_fitting(self._by_name[""], self, data)
            except UndecodablePayload:  # This path avoids `contextlib.suppress`, which takes longer than the decoding.
                pass
        if not name:
            return only_fitting([each for each in self._members if from_topic or each.shape.cls is not bytes], self, data)
        if not (members := self._taking(name)):
            raise other_class(name, self._method, self)
        return only_fitting(members, self, data)

    def unknown_fields(self, data: bytes, headers: dict[str, str] | None, value: object) -> tuple[str, ...]:
        """Name the fields that decoding has dropped on the way to `value`."""
        exact = headers.get(EXACT_HEADER, "").encode() if headers else b""
        return renames.unknown_fields(self._shape_for(label_in(headers)), exact or data, value)

    def _shape_for(self, name: str) -> Shape:
        """Return the type that takes a class, or all types if that is not clear."""
        named = self._taking(name) if name else []
        return named[0].shape if len(named) == 1 else self._shape

    def _taking(self, name: str) -> list[Member]:
        if name.startswith("["):
            return [member for member in self._by_name.get("", ()) if holds(member.shape, name)]
        return self._by_name.get(name, [])

    def check_replies(self) -> None:
        """Raise InvalidRequest if one of the types has no JSON form."""
        if not self._has_json_form and any(member.shape.cls not in BINARY for member in self._members):
            self._exact()
        self._has_json_form = True

    def encode_reply(self, value: object) -> Encoded:
        """Encode a reply that `decode_reply` gives back as it was.

        Raises InvalidRequest or PayloadTooLarge.
        """
        if not self._members or value is None or type(value) in _UNTAGGED:
            return self._released_reply(value)
        simple = None
        with contextlib.suppress(InvalidRequest):
            simple = self._exact().write_simply(value)
        if simple is not None and simple.needs_tags:
            return _only_exact(simple.data)
        try:
            released = self._released_reply(value)
        except PayloadTooLarge:
            raise
        except InvalidRequest:
            try:
                data = (simple or self._exact().write_carefully(value)).data
            except InvalidRequest as error:
                raise self._misfit(value, str(error)) from None
            return _only_exact(data)
        # The exact form is JSON with type tags. If the reply can't be written in that form, the caller gets the ordinary JSON, which may
        # change the types of values, with a warning.
        with contextlib.suppress(InvalidRequest):
            data = (simple or self._exact().write_carefully(value, outlasts_code=False)).data
            if data != released.data or self._exact().uses_defaults:  # The exact form travels in a header, which callers of 0.6.0 ignore.
                exact = "" if data == released.data else limited("reply", data).decode()
                return Encoded(released.data, (released.headers or {}) | {EXACT_HEADER: exact})
        return released

    def encode_result(self, value: object) -> Encoded:
        """Like `encode_reply`, but in one form if the other one follows from it."""
        reply = self.encode_reply(value)
        if exact := (reply.headers or {}).get(EXACT_HEADER, "").encode():
            with contextlib.suppress(UndecodablePayload):  # The ordinary form of bytes is no JSON.
                if (plain := without_tags(exact)) == reply.data or ANY_JSON(plain) == ANY_JSON(reply.data):
                    return Encoded(exact, {CLASS_HEADER: _ONLY_EXACT, EXACT_HEADER: "", _PLAIN_HEADER: label_in(reply.headers)})
        return reply

    def _misfit(self, value: object, problem: str) -> InvalidRequest:
        what = f"{self._method} returned a {type(value).__name__}"
        if not self._members:
            return InvalidRequest(f"{what}, but declares no type for its result; add a return annotation, or return plain JSON")
        return InvalidRequest(f"{what}, but its result lists {self}: {problem}")

    def _released_reply(self, value: object) -> Encoded:
        """Encode a reply that a caller of 0.6.0 gets back equal."""
        # The name omits the classes of a container's items, since the reply's own annotation checks the items.
        name = "" if type(value) in _UNCHANGED else label_of(value).partition("[")[0]
        headers = {CLASS_HEADER: name} if name else None
        if not self._members and name in ("", BYTES):
            data = payloads.encode(value)
            if name or ANY_JSON(data) == value:
                return Encoded(limited("reply", data), headers)
        problem = "correct the value, or the annotation of its result"
        for member in self._by_name.get(name, ()):
            try:
                data = limited("reply", member.encode(value))
                # With several reply types, a trial decoding checks that the caller will be able to choose one type.
                if len(self._members) > 1:
                    self.decode(data, headers)
                return Encoded(data, headers)
            except (InvalidRequest, UndecodablePayload) as error:
                problem = str(error)
        raise self._misfit(value, problem)

    def decode_reply(self, data: bytes, headers: dict[str, str] | None) -> Any:
        """Like `decode`. A caller that knows no types gets plain JSON."""
        if self._members and headers and (exact := headers.get(EXACT_HEADER)) is not None:
            try:
                return renames.read(self._exact().shape, self._exact().decode, exact.encode() or data)
            except (InvalidRequest, UndecodablePayload) as error:
                if headers.get(CLASS_HEADER) == _ONLY_EXACT and _PLAIN_HEADER not in headers:
                    raise UndecodablePayload(str(error)) from None
        if headers and _PLAIN_HEADER in headers:  # A deploy has changed the type of a step's result.
            data, headers = without_tags(data), {CLASS_HEADER: headers[_PLAIN_HEADER]}
        if not self._members:
            return data if headers == {CLASS_HEADER: BYTES} else ANY_JSON(data)
        name = label_in(headers)  # A reply is checked even without a class, since its method has declared its type.
        return renames.read(self._shape_for(name), partial(self._decode_named, name, False), data)

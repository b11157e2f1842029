"""Encodes the values of actors, so that they come back as they were.

A value gets the JSON of `payloads` if that is enough. Otherwise the parts that need more carry tags. A value is read back and compared,
unless its type and classes show that it is safe.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from coterie.actors.errors import InvalidRequest, UndecodablePayload
from coterie.proto.tagged_json import is_unmarked, marked
from coterie.sdk import payloads
from coterie.sdk.payloads.exact.containers import has_defaults
from coterie.sdk.payloads.exact.defaults import omits_defaults, warn_of_shared_attributes
from coterie.sdk.payloads.exact.differences import Differences, Snapshot, Written
from coterie.sdk.payloads.exact.simple import SimpleWriter, write_tagged
from coterie.sdk.payloads.exact.tag_reader import TagReader, check_readable
from coterie.sdk.payloads.exact.tags import CLASS, count, is_tagged, lookalikes, lost_paths
from coterie.sdk.payloads.exact.untagged import untagged_reader, untagged_writer
from coterie.sdk.payloads.reading import explain
from coterie.sdk.payloads.shapes import ANY, Shape
from coterie.transport.interruptions import ignoring_errors, raise_if_interrupted
from coterie.transport.logs import Log

_log: Final = Log("coterie.payloads")
_MAX_WARNINGS: Final = 100  # The warnings are limited, because a recursive type has endless paths.


class _Compared(NamedTuple):
    """The JSON of a value, what a reader gets for it, and how the two differ."""

    data: bytes
    copy: object
    differences: Differences


class ExactCodec:
    """The codec of one type. Any thread may use it. Raises InvalidRequest.

    Args:
        noun: The name of a value in errors.
        limit: A value that comes back without tags gets none if they would exceed so many bytes.
        place: Where a warning says that the value is. The default is its type.
        is_state: Its JSON is stored byte for byte, so it can have the mark of `tagged_json`. It gets all defaults, and snapshots.
    """

    def __init__(self, hint: object, noun: str, limit: int = sys.maxsize, place: str = "", is_state: bool = False) -> None:
        self.shape = ANY if hint is None else Shape(hint)
        self._noun = noun
        self._limit = limit
        self._place = place
        self._is_raw = hint is bytes
        self._is_state = is_state and not self._is_raw
        self._warned: set[str] = set()
        self._released: Callable[[object], bytes] | None = None
        try:
            self._released = payloads.encoder(hint)
        except InvalidRequest as error:
            if isinstance(error, NameError):
                raise
        check_readable(self.shape, noun)
        # The writer and the reader are built for the first value, because a model may name classes that are defined later.
        self._simple: SimpleWriter | None = None
        self._read_untagged: Callable[[bytes], object] | None = None

    @property
    def uses_defaults(self) -> bool:
        """Whether `decode` may give more than `payloads.decoder`, even without tags."""
        return has_defaults(self.shape)

    def decode(self, data: bytes) -> Any:
        """Raises UndecodablePayload."""
        try:
            if not is_tagged(data):
                self._read_untagged = self._read_untagged or self._untagged_reader()
                return self._read_untagged(data)
        except Exception as error:  # noqa: BLE001 - `TagReader` knows more forms, and names the cause.
            raise_if_interrupted(error)
        if self._is_state and is_unmarked(data):
            with ignoring_errors():  # Errors are ignored, because the later attempt with tags reports the cause.
                value = TagReader(has_tags=False).read(self.shape, None, data)
                if count(self.untagged(value)) == count(data):  # If the type drops the tag's key, that type did not write the key as data.
                    return value
        try:
            return bytes(data) if self._is_raw else TagReader().read(self.shape, None, data)
        except Exception as error:  # noqa: BLE001 - The application's type can raise anything.
            raise_if_interrupted(error)
            raise UndecodablePayload(explain(error)) from None

    def copier(self, data: bytes) -> Callable[[], Any]:
        """Return the quickest way to repeat a `decode` that has succeeded."""
        if self._read_untagged is not None and not is_tagged(data):
            with ignoring_errors():  # If this read fails, `decode` has used another form.
                self._read_untagged(data)
                return partial(self._read_untagged, data)
        return partial(self.decode, data)

    def _untagged_reader(self) -> Callable[[bytes], object]:
        if self._is_raw:
            return bytes
        read = None if self.uses_defaults else untagged_reader(self.shape)
        return read or partial(TagReader(has_tags=False).read, self.shape, None)

    def encode(self, value: object) -> bytes:
        """Like `write`, but also makes the conversions of `payloads`."""
        try:
            return self.write(value).data
        except InvalidRequest:
            with contextlib.suppress(InvalidRequest):
                if self._released is not None:
                    return self._released(value)
            raise

    def unchecked(self, value: object, keeps_tags: bool = False) -> bytes:
        """Encode a value that may have plain JSON in place of its parts.

        Raises InvalidRequest.
        """
        if not self._is_raw:
            with ignoring_errors():  # Errors are ignored, because `payloads.encode` below reports the cause.
                return self._with_tags(value, keeps_tags)
        return payloads.encode(value)

    def _with_tags(self, value: object, keeps_tags: bool = False) -> bytes:
        data = write_tagged(value, self.shape, keeps_tags)
        return marked(data) if self._is_state else data

    def untagged(self, value: object) -> bytes:
        """Encode a value without tags or checks. Returns b"" if that fails."""
        try:
            return self._released(value) if self._is_raw and self._released else untagged_writer(self.shape)(value)
        except Exception as error:  # noqa: BLE001 - The application's serializers can raise anything.
            raise_if_interrupted(error)
            return b""

    def lost_paths(self, data: bytes, value: object) -> list[str]:
        """Return the places of JSON that the value decoded from it doesn't have."""
        if (again := self.untagged(value)) == data:
            return []
        if (simple := self._if_simple(value)) is not None and simple.data == data:
            return []
        if again and not lost_paths(data, again):
            return []
        return [] if (again := self.unchecked(value)) == data else lost_paths(data, again)

    def write(self, value: object, outlasts_code: bool = True, before: Snapshot | None = None, room: int = 0) -> Written:
        """Encode a value, and warn once of each conversion. Raises InvalidRequest.

        Args:
            outlasts_code: Name the members of a union even if their fields tell them apart today.
            before: The snapshot of an earlier version of the value.
            room: The bytes that this value may have, if those are more than the limit.
        """
        return self.write_simply(value, before, room) or self.write_carefully(value, outlasts_code, room)

    def write_simply(self, value: object, before: Snapshot | None = None, room: int = 0) -> Written | None:
        """The first half of `write`. Returns None if the value must be read back."""
        simple = self._if_simple(value, before)
        # A value that is too large may still fit without its tags.
        return simple if simple is not None and len(simple.data) <= (room or self._limit) else None

    def write_carefully(self, value: object, outlasts_code: bool = True, room: int = 0) -> Written:
        """The second half of `write`."""
        room = room or self._limit
        written = self._best(value, outlasts_code, room)
        if written.differences.unset:
            for instance, name in written.differences.unset:
                vars(instance)[name] = getattr(instance, name)
            written = self._best(value, outlasts_code, room)
        for path, text in written.differences.conversions.items():
            if path not in self._warned and len(self._warned) < _MAX_WARNINGS:
                self._warned.add(path)
                _log.warning("in %s, %s %s", self._place or self.shape, path, text)
        if written.differences.has_shared_parts:
            return Written(written.data, written.copy, None)
        return Written(written.data, value, written.differences.snapshot() if self._is_state else None)

    def _best(self, value: object, outlasts_code: bool, room: int) -> _Compared:
        data = self.untagged(value)
        plain = self._if_whole(value, data, self.decode)
        if plain is not None:
            plain.differences.mendable += outlasts_code and not plain.differences.classes.isdisjoint(lookalikes(self.shape))
            plain.differences.mendable += self._is_state and any(map(omits_defaults, plain.differences.classes))
            if not plain.differences.mendable:
                return plain
        try:
            tagged = self._tagged(value)
        except InvalidRequest:
            if plain is None:
                raise
            return plain
        if plain is not None and plain.differences.mendable <= tagged.differences.mendable:
            return plain
        fits_only_untagged = len(tagged.data) > room and len(data) <= self._limit
        if fits_only_untagged and (old := self._if_released(value, data, plain)) is not None:
            old.differences.conversions[f"the {self._noun}"] = "is too large for its tags, so it travels without them; make it smaller"
            return old
        return tagged

    def _if_released(self, value: object, data: bytes, plain: _Compared | None) -> _Compared | None:
        """Return the form without tags, if the value comes back from it."""
        if (old := self._if_whole(value, data, untagged_reader(self.shape))) is None:
            return None
        if plain is None and is_tagged(data) and not self._keeps_keys(data):
            raise InvalidRequest(f"the {self._noun} has a key `{CLASS}` that would be read as the name of a class; rename that key")
        old.differences.conversions[self._noun] = "has a container that comes back like its field's default; use that class"
        return plain or old

    def _keeps_keys(self, data: bytes) -> bool:
        """Return whether `decode` takes no key of untagged JSON for a tag."""
        with contextlib.suppress(UndecodablePayload):
            return count(self.untagged(self.decode(data))) == count(data)
        return False

    def _if_simple(self, value: object, before: Snapshot | None = None) -> Written | None:
        """Skip the comparison if all classes are as declared, and run no code."""
        try:
            if self._simple is None:
                if self._is_state:
                    warn_of_shared_attributes(self.shape)
                self._simple = SimpleWriter(self.shape, self._is_state)
            return self._simple.write(value, before) if self._released else None
        except Exception as error:  # noqa: BLE001 - The full check reports the cause of the error.
            raise_if_interrupted(error)
            return None

    def _if_whole(self, value: object, data: bytes, read: Callable[[bytes], object] | None) -> _Compared | None:
        with ignoring_errors():  # Errors are ignored, because the later attempt with tags reports the cause.
            if read is not None and not (written := self._compared(value, data, read(data))).differences.loss:
                return written
        return None

    def _compared(self, value: object, data: bytes, copy: object) -> _Compared:
        return _Compared(data, copy, Differences(value, copy, self._noun))

    def _tagged(self, value: object) -> _Compared:
        data = b""
        try:
            data = self._with_tags(value)
            written = self._compared(value, data, self.decode(data))
        except RecursionError:
            raise InvalidRequest(f"the {self._noun} contains itself, or is nested too deeply; refer to its parts by ids") from None
        except Exception as error:  # noqa: BLE001 - The application's type can raise anything.
            raise_if_interrupted(error)
            if self._is_raw and self._released is not None:
                self._released(value)
            if not is_tagged(data) and self._released is not None and self.untagged(value):
                self._released(value)  # This encoder raises a more exact error for some causes, such as a secret.
            problem = str(error) if isinstance(error, UndecodablePayload) else explain(error)
            raise InvalidRequest(
                f"the {self._noun} doesn't fit the type {self.shape}: {problem}; correct the value or its annotation"
            ) from None
        if written.differences.loss:
            raise InvalidRequest(written.differences.loss)
        return written

"""Encodes the state of an actor, so that a successor gets exactly the same.

Other features convert a value with a warning, and leave out attributes that are no fields. An actor would notice that only after a
takeover. So each changed state is read back, and any loss fails the message that made it.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable
from functools import cached_property
from typing import Any

from coterie.actors.errors import InvalidRequest, UndecodablePayload
from coterie.durable.encoding.codec import ANY_JSON
from coterie.proto.tagged_json import TAG_KEY, is_unmarked
from coterie.sdk import payloads
from coterie.sdk.payloads import renames
from coterie.sdk.payloads.defaults import is_constant
from coterie.sdk.payloads.exact import ExactCodec
from coterie.sdk.payloads.exact.containers import declared
from coterie.sdk.payloads.exact.defaults import classes_in
from coterie.sdk.payloads.exact.differences import Differences, Snapshot
from coterie.sdk.payloads.exact.tags import lost_paths
from coterie.state.durable.messages import MAX_DATA, MAX_GROWN_STATE, NO_STATE, STATE_IS_LOST
from coterie.transport.interruptions import ignoring_errors, raise_if_interrupted


class NoFirstState(InvalidRequest):
    """Neither the type nor the constructor gives a state, and none is stored."""


class StateMemory:
    """The codec's memory of one instance's state."""

    __slots__ = ("data", "snapshot")

    def __init__(self) -> None:
        # While the state matches this snapshot, `data` is the state's checked JSON, so the state needn't be encoded again.
        self.snapshot: Snapshot | None = None
        self.data = b""


def encode_given(codec: StateCodec | None, state: object) -> bytes:
    """Encode a state, or the plain JSON of one, for `StateCodec.load`."""
    return payloads.encode(state) if codec is None else codec.encode_unloaded(state)


class StateCodec:
    """The codec for one type of state. Any thread may use it. Raises InvalidRequest.

    Args:
        noun, converter: How errors name a value, and the place of its migration.
    """

    def __init__(self, hint: object, noun: str = "state", converter: str = "migrate_state") -> None:
        self._exact = ExactCodec(hint, noun, MAX_DATA, is_state=True)
        self.hint = hint
        self._noun = noun
        self._converter = converter
        self._shape = self._exact.shape
        self._may_be_none = hint is None or any(member.cls is type(None) for member in self._shape.members)

    def decode(self, data: bytes) -> Any:
        """Read a state that `load` or `encode` has accepted. Raises UndecodablePayload."""
        return self._exact.decode(renames.with_current_fields(self._shape, data))

    @property
    def classes(self) -> list[type]:
        """The classes with fields that its values may have."""
        return list(classes_in(self._shape))

    def first(self) -> Any:
        """Return the state of a new actor. Raises NoFirstState."""
        if self._may_be_none:
            return None
        if self._shape.cls is defaultdict and (container := declared(self._shape)) is not None:
            return container.of({})
        try:
            return self._shape.cls()
        except (TypeError, ValueError) as error:
            raise NoFirstState(
                f"{self._shape}() gives no first state: {error}; give each field a default, or set self.state in the constructor"
            ) from None

    def encode(self, state: object, memory: StateMemory | None = None, room: int = MAX_DATA) -> tuple[bytes, object]:
        """Return the JSON, and the state with which the actor continues.

        That is a copy if the state has one object in two places, since a successor has two. Raises InvalidRequest.
        """
        memory = memory or StateMemory()
        if memory.snapshot is not None and memory.snapshot.matches(state):
            return memory.data, state
        memory.data, state, memory.snapshot, _ = self._exact.write(state, before=memory.snapshot, room=room)
        return memory.data, state

    @cached_property
    def constant_first(self) -> bytes | None:
        """The JSON of the type's first state, if it has one without generated values."""
        # Calling the state's type without arguments may fail, which is allowed if the actor's constructor sets the state.
        with ignoring_errors():
            if is_constant(first := self.first()):
                return self.encode(first)[0]
        return None

    def encode_first(self, given: object, memory: StateMemory) -> bytes:
        """Encode the constructor's state, or the type's default for `...`."""
        try:
            return self.encode(self.first() if given is ... else given, memory)[0]
        except InvalidRequest as error:
            raise (NoFirstState(str(error)) if given is ... else error) from None

    def differs(self, state: object, data: bytes, memory: StateMemory) -> bool:
        """Return whether a state has changed since it was encoded as `data`."""
        with contextlib.suppress(InvalidRequest):
            # Different JSON alone proves no change, since a set that a rollback has restored may have another order.
            return self.encode(state, memory, max(len(data), MAX_DATA))[0] != data and bool(Differences(state, self.decode(data), "").loss)
        return True

    def glimpse(self, state: object) -> bytes:
        """Encode a state that a call may have half changed. It never warns or raises."""
        with contextlib.suppress(InvalidRequest):
            return self._exact.untagged(state) or self._exact.unchecked(state)
        return b""

    def encode_unloaded(self, state: object) -> bytes:
        """Encode a state that may have plain JSON in place of instances."""
        if type(state) not in (dict, list):
            return self._exact_or_plain(state)
        return self._exact.unchecked(state, keeps_tags=True)

    def _exact_or_plain(self, state: object) -> bytes:
        with contextlib.suppress(InvalidRequest):
            return self._exact.write(state, room=MAX_GROWN_STATE).data
        return payloads.encode(state)  # The state may be an instance of an earlier class, so it is encoded as plain JSON.

    def _encode_keeping_key(self, migrated: object) -> bytes:
        """Encode the migration of a state that had the key of tags as data."""
        plain = self._exact.untagged(migrated)
        if plain and not is_unmarked(plain):  # The migration has removed `TAG_KEY` from the data, so the usual encoding is safe.
            return self.encode_unloaded(migrated)
        try:
            return self._exact_or_plain(migrated)
        except InvalidRequest as error:
            raise UndecodablePayload(f"{error} (it has the key {TAG_KEY}, so {self._converter} should return an instance)") from None

    def load(self, data: bytes, migrate: Callable[[Any], object], only_reads: bool = False) -> Any:
        """Read a stored state. Raises UndecodablePayload, and the errors of `migrate`.

        Args:
            only_reads: The result is never stored, so it may lack the fields of newer code.
        """
        if data == NO_STATE and self._noun == "state":
            raise UndecodablePayload(STATE_IS_LOST)
        try:
            return self._whole(data)
        except UndecodablePayload:
            plain = ANY_JSON(data)
        try:
            return self._migrated(data, migrate(plain), only_reads)
        except Exception as error:  # A migration that was written for older states can fail in any way on a newer state.
            raise_if_interrupted(error)
            with contextlib.suppress(UndecodablePayload):
                return self._whole(data, only_reads)
            raise

    def copier(self, data: bytes) -> Callable[[], Any] | None:
        """Return a quick way to repeat `load`, or None unless the data fit as they are."""
        try:
            self._whole(data)
        except UndecodablePayload:
            return None
        return self._exact.copier(renames.with_current_fields(self._shape, data))

    def _migrated(self, data: bytes, migrated: object, only_reads: bool) -> object:
        try:
            return self._whole(self._encode_keeping_key(migrated) if is_unmarked(data) else self.encode_unloaded(migrated), only_reads)
        except UndecodablePayload as error:
            raise UndecodablePayload(
                f"the stored {self._noun} doesn't fit {self._shape}: {error}; deploy the code that wrote it, or convert it in {self._converter}"
            ) from None

    def _whole(self, data: bytes, ignores_new: bool = False) -> object:
        data = renames.with_current_fields(self._shape, data)
        state = self._exact.decode(data)
        if lost := self._exact.lost_paths(data, state):
            renames.refuse_renamed(self._shape, self._exact.decode, data, state)
            if not ignores_new:  # The next write would erase the fields that the class lacks.
                raise UndecodablePayload(f"it would lose the field {lost[0].removeprefix('.')!r:.200}")
        if self._noun == "row":  # Only rows need this check: a state stores its generated defaults, but a read of a row stores nothing.
            self._check_repeatable(data, state)
        return state

    def _check_repeatable(self, data: bytes, value: object) -> None:
        """Raise UndecodablePayload if defaults give each read another value."""
        latest = self.glimpse(value)
        # The comparison gets two tries, since a coarse clock may tick between two reads, and no key should stop by chance.
        for _ in range(2):
            earlier = latest
            if earlier == data or (latest := self.glimpse(self.decode(data))) == earlier:
                return
        if added := lost_paths(self._exact.unchecked(value), data):
            fields = ", ".join(each.removeprefix(".") for each in added)
            raise UndecodablePayload(f"it lacks {fields!r:.200}, and a generated default would give each read another value")

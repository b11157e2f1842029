"""Commands on strings and hashes, of which the leader runs a list in one step.

They mean what Redis's commands of the same names mean. One that fails changes nothing, and the others still run.
"""

from __future__ import annotations

import decimal
import math
import re
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from coterie.actors.errors import PayloadTooLarge
from coterie.mesh.cache import messages as wire
from coterie.mesh.cache.hashes import MARK, RESERVED, Hash, Value
from coterie.mesh.cache.store import Store
from coterie.proto.errors import WireError
from coterie.proto.packing import pack, unpack

# All other calls wait while a pipeline runs.
MAX_COMMANDS: Final = 10_000
MAX_ARGUMENTS: Final = 100_000
MAX_COPIED: Final = 256 << 20  # bytes. Each APPEND copies its whole value


_INTEGER: Final = re.compile(rb"0|-?[1-9]\d{0,18}")
_FLOAT: Final = re.compile(rb"[-+]?(\d{1,400}(\.\d{0,400})?|\.\d{1,400})([eE][-+]?\d{1,3})?")
_DECIMALS: Final = decimal.Context(prec=40)  # with floats, 0.1 + 0.2 would differ from Redis's sum


class Command(NamedTuple):
    """One step of a pipeline. docs/internals/formats.md has arguments and replies."""

    name: str
    key: bytes
    arguments: Sequence[bytes] = ()
    ttl: float | None = None

    @property
    def changes(self) -> bool:
        return _RULES[self.name].changes

    @property
    def keys(self) -> list[bytes]:
        return [self.key, *self.arguments[_RULES[self.name].further_keys]]

    @property
    def has_its_arguments(self) -> bool:
        return len(self.arguments) in _RULES[self.name].arguments


def operation_of(cache: str, commands: Sequence[Command]) -> wire.Operation:
    """Encode a pipeline. Raises PayloadTooLarge."""
    data = pack(commands)
    for count, most, what in (
        (len(commands), MAX_COMMANDS, "commands"),
        (sum(len(command.arguments) for command in commands), MAX_ARGUMENTS, "arguments"),
        (len(data), wire.MAX_VALUE, "bytes"),
    ):
        if count > most:
            raise PayloadTooLarge(f"cache {cache!r}: nothing was done, because a call has {count:,} {what}; send at most {most:,} at once")
    return wire.Operation(wire.EXECUTE if any(command.changes for command in commands) else wire.QUERY, cache, [], [data])


def commands_of(operation: wire.Operation) -> list[Command]:
    """Decode and check a pipeline. Raises WireError."""
    try:
        (data,) = operation.values or []
        commands = [Command(*each) for each in unpack(data, "pipeline", MAX_ARGUMENTS)]
    except TypeError, ValueError:
        raise WireError("pipeline: must be one list of commands; see docs/internals/formats.md") from None
    if len(commands) > MAX_COMMANDS or not all(map(_is_command, commands)):
        raise WireError("pipeline: a command is invalid, or there are too many; see docs/internals/formats.md")
    if operation.kind == wire.QUERY and any(command.changes for command in commands):  # the role `read` may send a QUERY
        raise WireError("pipeline: a read must not change the cache; send it as a change")
    return commands


def _is_command(command: Command) -> bool:
    name, _, arguments, ttl = command
    if not (type(name) is str and name in _RULES and wire.is_ttl(ttl)):
        return False
    return wire.are_bytes(arguments, wire.MAX_VALUE) and command.has_its_arguments and wire.are_bytes(command.keys, wire.MAX_KEY)


class _Failed(Exception):
    """A command has failed before it changed anything. The text is its reply."""


class _Undo:
    """Create it before a change. It copies only the fields that the command names."""

    def __init__(self, store: Store, cache: str, key: bytes, fields: Sequence[bytes], now: float) -> None:
        self._key = key
        self._entry = store.get(cache, key, now)
        self._fields: dict[bytes, bytes | None] = {}
        if self._entry is not None and isinstance(value := self._entry[0], Hash):
            self._fields = {name: value.fields.get(name) for name in fields}

    def apply(self, store: Store, cache: str, now: float) -> None:
        store.delete(cache, self._key, now)
        if self._entry is None:
            return
        value, expiry = self._entry[:2]
        if isinstance(value, Hash):
            for name, content in self._fields.items():
                if content is None:
                    value.remove(name)
                else:
                    value.update({name: content})
        store.put(cache, self._key, value, expiry, now)


class Execution:
    """One run of a pipeline."""

    def __init__(self, store: Store, operation: wire.Operation, now: float) -> None:
        self._store = store
        self._cache = operation.cache
        self._now = now
        self._discards = operation.ttl == 0  # see `Caller.change`
        self._assigned: set[bytes] = set()  # the keys that have got a value from the caller
        # The leader remembers the answer to a change, and only reads may have large answers on a stream.
        self._most_read = wire.MAX_VALUE if operation.kind == wire.QUERY else wire.BATCH_BYTES
        self._read = self._copied = 0
        self.hits = self.misses = 0

    def run(self, commands: list[Command]) -> bytes:
        """Return the encoded replies. Only that of a failed command is text.

        Raises:
            PayloadTooLarge: The replies or copies are too large. Nothing has changed, or a GET and a DEL would lose their value.
        """
        replies: list[object] = []
        undos: list[_Undo] = []
        may_abort = any(_RULES[command.name].may_abort for command in commands)
        for command in commands:
            if may_abort and command.changes:
                keys = command.keys
                fields = command.arguments if len(keys) == 1 else ()
                undos += (_Undo(self._store, self._cache, key, fields, self._now) for key in keys)
            try:
                replies.append(_RULES[command.name].run(self, command))
            except _Failed as error:
                replies.append(str(error))
            except PayloadTooLarge:
                for undo in reversed(undos):
                    undo.apply(self._store, self._cache, self._now)
                raise
        if self._discards:
            for key in self._assigned:
                self._store.delete(self._cache, key, self._now)
        return pack(replies)

    def _expiry(self, command: Command) -> float:
        return math.inf if command.ttl is None else self._now + command.ttl

    def _count_read(self, size: int, is_hit: bool) -> None:
        if self._read + size > self._most_read:
            raise PayloadTooLarge(
                f"nothing was done, because the replies exceed {self._most_read:,} bytes; "
                "read each large value alone with GET or HGET, and change it in a separate call"
            )
        self._read += size
        self.hits += is_hit
        self.misses += not is_hit

    def _check_room(self, key: bytes, size: int) -> None:
        if size > (most := min(wire.MAX_VALUE, self._store.room_for(key))):
            raise _Failed(f"the value would take {size:,} bytes, and the limit is {most:,}; split it")

    # -- any key --------------------------------------------------------------------------------------------------------------

    def delete(self, command: Command) -> bool:
        return self._store.delete(self._cache, command.key, self._now)

    def ttl(self, command: Command) -> float | None:
        entry = self._store.get(self._cache, command.key, self._now)
        return None if entry is None else entry[1] - self._now

    def expire(self, command: Command) -> bool:
        if (entry := self._store.get(self._cache, command.key, self._now)) is None:
            return False
        old = entry[1]
        new = self._expiry(command)
        conditions = {b"NX": old == math.inf, b"XX": old != math.inf, b"GT": new > old, b"LT": new < old}
        if not all(map(conditions.get, command.arguments)):
            return False
        self._store.put(self._cache, command.key, entry[0], new, self._now)
        return True

    def kind(self, command: Command) -> bytes:
        if (entry := self._store.get(self._cache, command.key, self._now)) is None:
            return b"none"
        return b"hash" if isinstance(entry[0], Hash) else b"string"

    def rename(self, command: Command) -> bool:
        (target,) = command.arguments
        if (entry := self._store.get(self._cache, command.key, self._now)) is None:
            raise _Failed("no such key; it may have expired")
        if command.name == "RENAMENX" and self._store.get(self._cache, target, self._now):
            return False
        self._check_room(target, len(entry[0]))
        self.delete(command)
        self._assign(target, entry[0], entry[1])
        return True

    def _assign(self, key: bytes, value: Value, expiry: float) -> None:
        self._store.put(self._cache, key, value, expiry, self._now)
        self._assigned.add(key)

    # -- strings --------------------------------------------------------------------------------------------------------------

    def _string(self, key: bytes) -> tuple[bytes | None, float]:
        if (entry := self._store.get(self._cache, key, self._now)) is None:
            return None, math.inf
        if isinstance(entry[0], Hash):
            raise _Failed("WRONGTYPE the key holds a hash; delete it, or use another key")
        return entry[0], entry[1]

    def get(self, command: Command) -> bytes | None:
        value, _ = self._string(command.key)
        self._count_read(len(value or b""), value is not None)
        return value

    def get_and_expire(self, command: Command) -> bytes | None:
        value = self.get(command)
        self.expire(command)
        return value

    def length(self, command: Command) -> int:
        value, _ = self._string(command.key)
        return len(value or b"")

    def _check_string(self, key: bytes, value: bytes) -> None:
        if value.startswith(MARK):
            raise _Failed(RESERVED)
        self._check_room(key, len(value))

    def assign(self, command: Command) -> bool:
        value, *options = command.arguments
        self._check_string(command.key, value)
        entry = self._store.get(self._cache, command.key, self._now)
        if (b"NX" if entry else b"XX") in options:
            return False
        self._assign(command.key, value, entry[1] if entry and b"KEEPTTL" in options else self._expiry(command))
        return True

    def store(self, command: Command) -> bytes | bool | None:
        """Run SET with the options GET and KEEPTTL."""
        if b"GET" not in command.arguments[1:]:
            return self.assign(command)
        old = self.get(command)
        self.assign(command)
        return old

    def assign_all_absent(self, command: Command) -> bool:
        items = dict(zip(command.keys, command.arguments[::2], strict=True))
        for key, value in items.items():
            self._check_string(key, value)
            if self._store.get(self._cache, key, self._now):
                return False
        for key, value in items.items():
            self._assign(key, value, math.inf)
        return True

    def swap(self, command: Command) -> bool:
        expected, new = command.arguments
        value, expiry = self._string(command.key)
        if value != expected:
            return False
        self._check_string(command.key, new)
        self._assign(command.key, new, expiry)
        return True

    def append(self, command: Command) -> int:
        value, expiry = self._string(command.key)
        value = (value or b"") + command.arguments[0]
        self._copied += len(value)
        if self._copied > MAX_COPIED:
            raise PayloadTooLarge(f"nothing was done, because APPEND would copy over {MAX_COPIED:,} bytes; join the parts first")
        self._check_string(command.key, value)
        self._assign(command.key, value, expiry)
        return len(value)

    def increment(self, command: Command) -> int:
        value, expiry = self._string(command.key)
        count = _integer_sum(value, command.arguments[0])
        self._store.put(self._cache, command.key, count, expiry, self._now)
        return int(count)

    def increment_by_float(self, command: Command) -> float:
        value, expiry = self._string(command.key)
        total = _float_sum(value, command.arguments[0])
        self._store.put(self._cache, command.key, total, expiry, self._now)
        return float(total)

    # -- hashes ---------------------------------------------------------------------------------------------------------------

    def _hash(self, key: bytes) -> tuple[Hash, float]:
        if (entry := self._store.get(self._cache, key, self._now)) is None:
            return Hash(), math.inf
        if not isinstance(entry[0], Hash):
            raise _Failed("WRONGTYPE the key holds no hash; delete it, or use another key")
        return entry[0], entry[1]

    def _update(self, key: bytes, fields: dict[bytes, bytes]) -> int:
        """Set fields, and return how many are new."""
        value, expiry = self._hash(key)
        self._check_room(key, value.size_with(fields))
        before = len(value.fields)
        self._store.delete(self._cache, key, self._now)  # the size of a stored value must not change
        value.update(fields)
        self._store.put(self._cache, key, value, expiry, self._now)
        return len(value.fields) - before

    def get_fields(self, command: Command) -> list[bytes | None]:
        value, _ = self._hash(command.key)
        found = [value.fields.get(name) for name in command.arguments]
        self._count_read(sum(len(each) for each in found if each), bool(value.fields))
        return found

    def get_all_fields(self, command: Command) -> dict[bytes, bytes]:
        value, _ = self._hash(command.key)
        self._count_read(value.encoded_size, bool(value.fields))
        return value.fields.copy()  # later commands may change them

    def assign_fields(self, command: Command) -> int:
        added = self._update(command.key, dict(zip(command.arguments[::2], command.arguments[1::2], strict=True)))
        self._assigned.add(command.key)
        return added

    def assign_absent_field(self, command: Command) -> int:
        value, _ = self._hash(command.key)
        return 0 if command.arguments[0] in value.fields else self.assign_fields(command)

    def field_length(self, command: Command) -> int | None:
        value, _ = self._hash(command.key)
        content = value.fields.get(command.arguments[0])
        return None if content is None else len(content)

    def count_fields(self, command: Command) -> int:
        value, _ = self._hash(command.key)
        return len(value.fields)

    def delete_fields(self, command: Command) -> int:
        value, expiry = self._hash(command.key)
        self.delete(command)
        removed = sum(map(value.remove, command.arguments))
        if value.fields:
            self._store.put(self._cache, command.key, value, expiry, self._now)
        return removed

    def increment_field(self, command: Command) -> int:
        return int(self._add_to_field(command, _integer_sum))

    def increment_field_by_float(self, command: Command) -> float:
        return float(self._add_to_field(command, _float_sum))

    def _add_to_field(self, command: Command, add: Callable[[bytes | None, bytes], bytes]) -> bytes:
        name, by = command.arguments
        value, _ = self._hash(command.key)
        total = add(value.fields.get(name), by)
        self._update(command.key, {name: total})
        return total


def _integer_sum(value: bytes | None, by: bytes) -> bytes:
    count = _integer(by) + (0 if value is None else _integer(value))
    if count not in wire.COUNTS:
        raise _Failed("the count would overflow 64 bits; count in larger units")
    return b"%d" % count


def _float_sum(value: bytes | None, by: bytes) -> bytes:
    total = _DECIMALS.add(_decimal(by), 0 if value is None else _decimal(value))
    if not math.isfinite(total):
        raise _Failed("the sum would overflow a float; count in larger units")
    return f"{total:z.17f}".rstrip("0").removesuffix(".").encode()


def _integer(text: bytes) -> int:
    if not _INTEGER.fullmatch(text) or int(text) not in wire.COUNTS:
        raise _Failed("the value or the increment is not an integer of 64 bits; count with whole numbers")
    return int(text)


def _decimal(text: bytes) -> decimal.Decimal:
    if not _FLOAT.fullmatch(text):
        raise _Failed("the value or the increment is not a float; count with finite numbers")
    return decimal.Decimal(text.decode())


class _Rule(NamedTuple):
    run: Callable[[Execution, Command], object]
    arguments: Sequence[int]  # the valid counts
    changes: bool
    may_abort: bool = False  # with PayloadTooLarge, after which earlier changes are undone
    further_keys: slice = slice(0)  # among the arguments


_RULES: Final = {
    "DEL": _Rule(Execution.delete, [0], changes=True),
    "TTL": _Rule(Execution.ttl, [0], changes=False),
    "EXPIRE": _Rule(Execution.expire, [0, 1, 2], changes=True),
    "GET": _Rule(Execution.get, [0], changes=False, may_abort=True),
    "SET": _Rule(Execution.assign, [1, 2], changes=True),
    "INCRBY": _Rule(Execution.increment, [1], changes=True),
    "HMGET": _Rule(Execution.get_fields, range(1, wire.MAX_VALUE), changes=False, may_abort=True),
    "HGETALL": _Rule(Execution.get_all_fields, [0], changes=False, may_abort=True),
    "HSET": _Rule(Execution.assign_fields, range(2, wire.MAX_VALUE, 2), changes=True),
    "HDEL": _Rule(Execution.delete_fields, range(1, wire.MAX_VALUE), changes=True),
    "HINCRBYFLOAT": _Rule(Execution.increment_field_by_float, [2], changes=True),
    "TYPE": _Rule(Execution.kind, [0], changes=False),
    "RENAME": _Rule(Execution.rename, [1], changes=True, further_keys=slice(1)),
    "RENAMENX": _Rule(Execution.rename, [1], changes=True, further_keys=slice(1)),
    "STRLEN": _Rule(Execution.length, [0], changes=False),
    "GETEX": _Rule(Execution.get_and_expire, [0], changes=True, may_abort=True),
    "STORE": _Rule(Execution.store, [1, 2, 3, 4], changes=True, may_abort=True),
    "MSETNX": _Rule(Execution.assign_all_absent, range(1, 2 * MAX_COMMANDS, 2), changes=True, further_keys=slice(1, None, 2)),
    "SWAP": _Rule(Execution.swap, [2], changes=True),
    "APPEND": _Rule(Execution.append, [1], changes=True, may_abort=True),
    "INCRBYFLOAT": _Rule(Execution.increment_by_float, [1], changes=True),
    "HLEN": _Rule(Execution.count_fields, [0], changes=False),
    "HSTRLEN": _Rule(Execution.field_length, [1], changes=False),
    "HSETNX": _Rule(Execution.assign_absent_field, [2], changes=True),
    "HINCRBY": _Rule(Execution.increment_field, [2], changes=True),
}

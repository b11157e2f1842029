"""The requests of the cache, and their encoding. See docs/internals/formats.md.

A process encodes an operation, and only the leader decodes it. The nodes between them pass on the bytes.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

import attrs

from coterie.actors.messages import Request
from coterie.mesh.cache.bounds import COUNTS as COUNTS
from coterie.mesh.cache.bounds import MAX_KEY as MAX_KEY
from coterie.mesh.cache.bounds import MAX_NAME as MAX_NAME
from coterie.proto.errors import WireError
from coterie.proto.packing import pack, unpack

MAX_VALUE: Final = 16 << 20  # bytes
SMALL_VALUE: Final = 1 << 20  # bytes that every leader takes, whatever its `cache_size`
MAX_KEYS: Final = 1000  # in one request
BATCH_BYTES: Final = 1 << 19  # a request or an answer ends with the key or value that exceeds this
MAX_REQUEST: Final = MAX_VALUE + (1 << 20)
LONGEST_CALL: Final = 300.0  # seconds; the leader remembers the result of a change for that long
HANDOVER_BITS: Final = 20  # the low bits of an epoch count handovers. Epochs that differ only in those remember the same results


GET, PUT, ADD, TOUCH, DELETE, CLEAR, INCR, INCR_EXISTING = range(8)
QUERY, EXECUTE, SCAN = range(8, 11)  # The first two carry a pipeline (`commands`).
READS: Final = (GET, QUERY, SCAN)

# The outcome of one attempt. Only after DONE and UNKNOWN may it have had an effect.
DONE: Final = 0
INVALID: Final = 1
STALE: Final = 2  # its epoch or deadline has passed; the answer has the present ones
BUSY: Final = 3
NO_LEADER: Final = 4
UNKNOWN: Final = 5
OLD_NODES: Final = 6

NO_ROOM: Final = "the leader's cache_size is only"  # begins the text of INVALID for a value that doesn't fit


@attrs.define
class CacheRead(Request[bytes]):
    """One attempt to read from the cache. `data` is an encoded `Operation`."""

    data: bytes
    timeout: float | None = None

    harmless = True


@attrs.define
class CacheChange(Request[bytes]):
    """One attempt to change the cache. `data` is an `Operation` and its `Fence`."""

    data: bytes
    timeout: float | None = None


class Operation(NamedTuple):
    """What a call does.

    Attributes:
        values: One for each key, with PUT and ADD. The only one is the pipeline of QUERY and EXECUTE, or the cursor of SCAN.
        ttl: Seconds, or None for no expiry.
        by: What INCR and INCR_EXISTING add.
    """

    kind: int
    cache: str
    keys: list[bytes]
    values: list[bytes] | None = None
    ttl: float | None = None
    by: int = 0


class Fence(NamedTuple):
    """Keeps a change from taking effect twice, or after its call has ended.

    Attributes:
        epoch: The leader's epoch that the caller knows. It names a clock, and the results that the leader remembers.
        deadline: A time of that clock, which passes before the caller gives up.
        caller, number: Identify the change in all its attempts.
        floor, abandoned: All changes of this caller below `floor` have ended, and so have the `abandoned` ones.
        keep: Seconds after which no attempt of this caller's changes so far is valid.
    """

    epoch: int
    deadline: float
    caller: int
    number: int
    floor: int
    abandoned: list[int]
    keep: float


def refusal(outcome: int, text: str) -> bytes:
    """Encode the answer to an attempt that no leader has looked at."""
    return pack((outcome, text, 0, 0.0))


def too_old(nodes: Iterable[str]) -> str:
    """Return the text of the error for nodes that keep the cache off."""
    return (
        f"the cache is off, because some nodes run go-cluster or an unsupported version of coterie; replace or upgrade {', '.join(nodes)}"
    )


def decode_request(data: bytes, changes: bool) -> tuple[Operation, Fence | None]:
    """Decode and check the data of a `CacheChange` or `CacheRead`. Raises WireError."""
    parts = unpack(data, "request for the cache", MAX_KEYS)
    try:
        operation, fence = Operation(*parts[0]), Fence(*parts[1]) if changes else None
    except TypeError, LookupError:
        raise WireError("request for the cache: must be a list of an operation and, for a change, its fence") from None
    if not _is_operation(operation) or (operation.kind in READS) == changes or (fence is not None and not _is_fence(fence)):
        raise WireError("request for the cache: has an invalid field; see the protocol in docs/internals/formats.md")
    return operation, fence


def _is_operation(operation: Operation) -> bool:
    kind, cache, keys, values, ttl, by = operation
    if not (type(kind) is int and GET <= kind <= SCAN and type(cache) is str and 0 < len(cache) <= MAX_NAME):
        return False
    if not (type(by) is int and is_ttl(ttl) and are_bytes(keys, MAX_KEY)):
        return False
    if kind in (PUT, ADD) and not (values is not None and are_bytes(values, MAX_VALUE) and len(values) == len(keys)):
        return False
    if kind >= QUERY and not (values is not None and are_bytes(values, MAX_VALUE) and len(values) == 1):
        return False
    return len(keys) == 1 or kind in (GET, PUT, DELETE, CLEAR, QUERY, EXECUTE)


def is_ttl(ttl: object) -> bool:
    return ttl is None or (type(ttl) is float and 0 <= ttl < math.inf)


def are_bytes(items: object, most: int) -> bool:
    if type(items) is not list:
        return False
    for item in items:  # noqa: SIM110 - `all` takes three times as long for one item
        if type(item) is not bytes or len(item) > most:
            return False
    return True


def _is_fence(fence: Fence) -> bool:
    epoch, deadline, caller, number, floor, abandoned, keep = fence
    if not (type(epoch) is type(caller) is type(number) is type(floor) is int and type(deadline) is type(keep) is float):
        return False
    return 0 <= keep <= 2 * LONGEST_CALL and type(abandoned) is list and (not abandoned or {*map(type, abandoned)} == {int})

"""The object that `get_redis_connection` returns for coterie's cache.

redis-py turns each method into the words of a command. `raw_commands` translates those, and this module sends them.
It needs the package redis, which django-redis installs, but it connects to no Redis.
"""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby, islice
from typing import Any, Final, NamedTuple, NoReturn, Self, TypeVar

import pykka
import redis.exceptions
import redis.lock
from redis.commands.core import CoreCommands
from redis.connection import Encoder
from redis.exceptions import ResponseError

from coterie.actors.errors import AccessDenied, ConfigError, CoterieError, InvalidRequest, PayloadTooLarge, VersionMismatch, describe
from coterie.django.cache_keys import Pattern, is_shortened, listable
from coterie.django.cache_lock import CacheLock
from coterie.django.raw_commands import Call, Unsupported, scan_options, translate
from coterie.mesh.cache.calls import Steps
from coterie.mesh.cache.commands import MAX_COMMANDS, Command, operation_of
from coterie.sdk.shared.cache_client import CacheClient
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged

T = TypeVar("T")

LOG: Final = logging.getLogger("coterie.django")  # in the thread of the caller, so that handlers see its request
_FOR_WHOLE_CACHE: Final = ("KEYS", "SCAN", "DBSIZE", "FLUSHDB")  # the leader can't run these in one step with others
_FOR_EACH_KEY: Final = ("DEL", "UNLINK", "EXISTS", "TOUCH", "MGET")  # outside a transaction, these take any number of keys
_KEEP_REDIS: Final = "turn off the feature that needs it, or keep Redis for that feature"
_errors: Final = Repeats(FAILURES_EVERY)


class UnsupportedCommand(ResponseError, NotImplementedError):
    """The cache lacks a command of Redis, or one of its options."""


def _log(subject: object, text: str) -> None:
    """Log an error that is also raised, because applications swallow exceptions."""
    if (held := _errors.held_back(subject)) is not None:
        LOG.error("%s%s", text, not_logged(held))


def _refuse(name: str, error: type[Exception] = UnsupportedCommand, remedy: str = _KEEP_REDIS) -> NoReturn:
    text = f"coterie's cache doesn't support {name!r:.80}; {remedy}"
    _log(name, text)
    raise error(text)


class _Request(NamedTuple):
    """A command of Redis."""

    name: str
    words: list[bytes]

    @property
    def needs_parts(self) -> bool:
        return self.name in _FOR_WHOLE_CACHE or (self.name in _FOR_EACH_KEY and len(self.words) > MAX_COMMANDS)


def _commands_of(calls: list[Call]) -> list[Command]:
    return [command for call in calls for command in call.commands]


def _decoded(result: object) -> object:
    if isinstance(result, (list, tuple)):
        return type(result)(map(_decoded, result))
    if isinstance(result, dict):
        return {_decoded(field): _decoded(value) for field, value in result.items()}
    return result.decode() if isinstance(result, bytes) else result


class RawConnection(CoreCommands):
    """Has the methods of `redis.Redis`. docs/reference/redis.md says which work."""

    def __init__(self, client: CacheClient, cache: str, decodes: bool) -> None:
        self._client = client
        self._cache = cache
        self._decodes = decodes
        self._encoder = Encoder("utf-8", "strict", decodes)

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # Python and its tools probe for such names
            raise AttributeError(name)
        _refuse(name, AttributeError)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Do nothing, since the link belongs to the whole process."""

    def watch(self, *_: object) -> NoReturn:
        _refuse("WATCH")  # the base class would only warn

    def unwatch(self) -> NoReturn:
        _refuse("UNWATCH")

    def register_script(self, script: object) -> NoReturn:
        _refuse("register_script (EVALSHA)")

    def flushall(self, *_: object, **__: object) -> NoReturn:
        _refuse("FLUSHALL", remedy="call flushdb() for each cache")

    def lock(
        self,
        name: str | bytes,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        lock_class: type | None = None,
        thread_local: bool = True,
        raise_on_release_error: bool = True,
    ) -> CacheLock:
        """Return a lock of the cluster. `cache.lock` takes the same one for its full key."""
        if lock_class not in (None, redis.lock.Lock):
            _refuse("lock with lock_class")
        text = bytes(self._encoder.encode(name)).decode(errors="surrogateescape")
        return CacheLock(self._client, self._cache, text, timeout, sleep, blocking, blocking_timeout, thread_local, raise_on_release_error)

    def pipeline(self, transaction: bool = True, shard_hint: object = None) -> Pipeline:
        """Return a pipeline.

        Only without `transaction` does it take scans, FLUSHDB, and any number of commands.
        """
        return Pipeline(self._client, self._cache, self._decodes, transaction)

    def execute_command(self, *words: Any, **_: Any) -> Any:
        return self._run([self._request(*words)])[0]

    def _request(self, command: str | bytes, *words: Any) -> _Request:
        name = (command.decode(errors="replace") if isinstance(command, bytes) else command).upper()
        return _Request(name, [bytes(self._encoder.encode(word)) for word in words])

    def _run(self, requests: Sequence[_Request], raise_on_error: bool = True, is_transaction: bool = False) -> list[Any]:
        results: list[object] = []
        try:
            for is_separate, group in groupby(requests, lambda request: request.needs_parts and not is_transaction):
                part = list(group)
                results += map(self._run_in_parts, part) if is_separate else self._run_together(part, is_transaction)
        except Unsupported as error:
            _refuse(str(error))
        for request, result in zip(requests, results, strict=True):
            if isinstance(result, ResponseError):
                result.args = (f"{result} ({request.name})",)
                if raise_on_error:
                    raise result
        return [*map(_decoded, results)] if self._decodes else results

    def _run_together(self, requests: list[_Request], is_transaction: bool) -> list[object]:
        calls = [translate(*request) for request in requests]
        with self._errors_of_redis():
            parts = [calls] if is_transaction or len(calls) == 1 else self._split(calls)
        return [result for part in parts for result in self._run_atomically(part)]

    def _split(self, calls: list[Call]) -> list[list[Call]]:
        """Halve calls until each part fits the limits. Raises PayloadTooLarge."""
        try:
            operation_of(self._cache, _commands_of(calls))
        except PayloadTooLarge:
            if len(calls) == 1:
                raise
        else:
            return [calls]
        middle = len(calls) // 2
        return self._split(calls[:middle]) + self._split(calls[middle:])

    def _run_atomically(self, calls: list[Call]) -> list[object]:
        replies = iter(self._send(self._client.execute, _commands_of(calls)))
        return [call.result(list(islice(replies, len(call.commands)))) for call in calls]

    def _run_in_parts(self, request: _Request) -> object:
        if request.name in _FOR_WHOLE_CACHE:
            return self._run_for_whole_cache(request)
        call = translate(*request)
        replies = []
        for first in range(0, len(call.commands), MAX_COMMANDS):
            replies += self._send(self._client.execute, call.commands[first : first + MAX_COMMANDS])
        return call.result(replies)

    def _run_for_whole_cache(self, request: _Request) -> object:
        match request:
            case "FLUSHDB", _:
                self._send(self._client.clear)
                return True
            case "DBSIZE", []:
                return len(self._all_keys(Pattern(b"*")))
            case "KEYS", [pattern]:
                return listable(self._cache, self._all_keys(Pattern(pattern)))
            case "SCAN", [cursor, *options] if re.fullmatch(rb"\d{1,80}", cursor):
                return self._scan(int(cursor), scan_options("SCAN", options, b"TYPE"))
        return ResponseError("invalid cursor, or wrong number of arguments; see the signature in redis-py")

    def _scan(self, number: int, options: dict[bytes, bytes]) -> tuple[int, list[bytes]]:
        # Redis's cursor is a number. A leading 1 preserves the zeros with which ours may begin.
        cursor = number.to_bytes((number.bit_length() + 7) // 8)[1:]
        keys, cursor = self._next_keys(Pattern(options.get(b"MATCH", b"*")), cursor)
        keys = listable(self._cache, keys)
        if b"TYPE" in options:
            kinds = self._send(self._client.execute, [Command("TYPE", key) for key in keys])
            keys = [key for key, kind in zip(keys, kinds, strict=True) if kind == options[b"TYPE"].lower()]
        return int.from_bytes(b"\1" + cursor) if cursor else 0, keys

    def _next_keys(self, pattern: Pattern, cursor: bytes) -> tuple[list[bytes], bytes]:
        keys, cursor = self._send(self._client.scan, pattern.beginning, cursor)
        return [key for key in keys if is_shortened(key) or pattern.matches(key)], cursor

    def _all_keys(self, pattern: Pattern) -> list[bytes]:
        found, cursor = self._next_keys(pattern, b"")
        while cursor:
            keys, cursor = self._next_keys(pattern, cursor)
            found += keys
        return list(dict.fromkeys(found))  # a scan begins again after a change of leader

    def _send(self, call: Callable[..., Steps[T]], *arguments: object) -> T:
        with self._errors_of_redis():
            return self._client.run(call(self._cache, *arguments))

    @contextlib.contextmanager
    def _errors_of_redis(self) -> Iterator[None]:
        try:
            yield
        except (CoterieError, pykka.ActorDeadError) as error:  # applications catch the errors of redis-py
            _log(type(error), f"a raw command for the cache {self._cache!r} has failed: {describe(error)}")
            refused = isinstance(error, (AccessDenied, ConfigError, InvalidRequest, PayloadTooLarge, VersionMismatch))
            raise (ResponseError if refused else redis.exceptions.ConnectionError)(describe(error)) from error


class Pipeline(RawConnection):
    """Collects commands, which `execute` runs in one step."""

    def __init__(self, client: CacheClient, cache: str, decodes: bool, transaction: bool) -> None:
        super().__init__(client, cache, decodes)
        self._is_transaction = transaction
        self._has_multi = False
        self._requests: list[_Request] = []

    def __len__(self) -> int:
        return len(self._requests)

    def __bool__(self) -> bool:
        return True  # also while it is empty: callers write `if pipeline:`

    def multi(self) -> None:
        self._has_multi = True

    def reset(self) -> None:
        self._has_multi = False
        self._requests = []

    def close(self) -> None:
        self.reset()

    def execute_command(self, *words: Any, **_: Any) -> Self:
        request = self._request(*words)
        if request.name not in _FOR_WHOLE_CACHE:
            try:
                translate(*request)  # only a check: the seconds until a date must count from `execute`
            except Unsupported as error:
                _refuse(str(error))
        elif self._is_transaction or self._has_multi:
            _refuse(f"{request.name} in a transaction", remedy="call it on the connection, or use pipeline(transaction=False)")
        self._requests.append(request)
        return self

    def execute(self, raise_on_error: bool = True) -> list[Any]:
        requests = self._requests
        is_transaction = self._is_transaction or self._has_multi
        self.reset()
        return self._run(requests, raise_on_error, is_transaction)

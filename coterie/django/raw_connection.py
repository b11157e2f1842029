"""The object that `get_redis_connection` returns for coterie's cache.

redis-py turns each method into the words of a command. This module translates those for the cache, and the replies back.
It needs the package redis, which django-redis installs, but it connects to no Redis.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple, NoReturn, Self

import pykka
import redis.exceptions
from redis.commands.core import CoreCommands
from redis.connection import Encoder
from redis.exceptions import ResponseError

from coterie.actors.errors import AccessDenied, ConfigError, CoterieError, InvalidRequest, PayloadTooLarge, VersionMismatch, describe
from coterie.actors.memory.cache_commands import Command
from coterie.actors.runtime.durations import LONGEST
from coterie.actors.service.shared.cache_client import CacheClient
from coterie.django.cache_keys import Pattern, stored_key
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged

LOG: Final = logging.getLogger("coterie.django")  # in the thread of the caller, so that handlers see its request
COMMANDS: Final = (
    "GET",
    "SET",
    "DEL",
    "EXISTS",
    "INCRBY",
    "EXPIRE",
    "TTL",
    "PING",
    "HGET",
    "HMGET",
    "HSET",
    "HDEL",
    "HINCRBYFLOAT",
    "HSCAN",
)
_errors: Final = Repeats(FAILURES_EVERY)


class UnsupportedCommand(ResponseError, NotImplementedError):
    """The cache lacks a command of Redis, or one of its options."""


def _log(subject: object, text: str) -> None:
    """Log an error that is also raised, because applications swallow exceptions."""
    if (held := _errors.held_back(subject)) is not None:
        LOG.error("%s%s", text, not_logged(held))


def _refuse(name: str, error: type[Exception] = UnsupportedCommand) -> NoReturn:
    text = f"coterie's cache doesn't support {name!r:.80}; turn off the feature that needs it, or keep Redis for that feature"
    _log(name, text)
    raise error(text)


class _Call(NamedTuple):
    """The cache's commands for one of Redis. `result` converts their replies."""

    name: str
    commands: list[Command]
    result: Callable[[list[Any]], object] = lambda replies: replies[0]


def _translate(name: str, words: list[bytes]) -> _Call:
    if name == "PING":
        return _Call(name, [], lambda _: True)
    if words:
        if name == "DEL":
            return _Call(name, [Command("DEL", stored_key(key)) for key in words], sum)
        if name == "EXISTS":
            return _Call(name, [Command("TTL", stored_key(key)) for key in words], lambda replies: len(replies) - replies.count(None))
        call = _translate_for_key(name, stored_key(words[0]), words[1:])
        if call is not None and call.commands[0].has_its_arguments:
            return call
    raise ResponseError(f"{name}: wrong number of arguments; give a key and all that the command needs")


def _translate_for_key(name: str, key: bytes, words: list[bytes]) -> _Call | None:
    match name, words:
        case "GET" | "INCRBY" | "HMGET" | "HSET" | "HDEL" | "HINCRBYFLOAT", _:
            return _Call(name, [Command(name, key, words)])
        case "SET", [value, *options]:
            return _Call(name, [_set(key, value, options)], lambda replies: replies[0] or None)
        case "EXPIRE", [seconds, *conditions] if {*map(bytes.upper, conditions)} <= {b"NX", b"XX", b"GT", b"LT"}:
            return _Call(name, [Command(name, key, [*map(bytes.upper, conditions)], _seconds(seconds))])
        case "TTL", []:
            return _Call(name, [Command(name, key)], lambda replies: _ttl(replies[0]))
        case "HGET", [_]:
            return _Call(name, [Command("HMGET", key, words)], lambda replies: replies[0][0])
        case "HSCAN", [_, *options]:
            return _hscan(key, options)
    return None


def _set(key: bytes, value: bytes, options: list[bytes]) -> Command:
    arguments = [value]
    ttl = None
    words = iter(options)
    for option in map(bytes.upper, words):
        if option in (b"NX", b"XX"):
            arguments.append(option)
        elif option in (b"EX", b"PX"):
            ttl = _seconds(next(words, b""), 1000 if option == b"PX" else 1)
        else:
            _refuse(f"SET with {option.decode(errors='replace')}")
    if ttl == 0:
        raise ResponseError("SET: invalid expire time; give more than 0")
    return Command("SET", key, arguments, ttl)


def _hscan(key: bytes, options: list[bytes]) -> _Call:
    """Return all fields in one step, as Redis does for a small hash."""
    pattern = Pattern(b"*")
    words = iter(options)
    for option in map(bytes.upper, words):
        value = next(words, b"")
        if option == b"MATCH":
            pattern = Pattern(value)
        elif option != b"COUNT":
            _refuse(f"HSCAN with {option.decode(errors='replace')}")

    def result(replies: list[Any]) -> object:
        return 0, {field: value for field, value in replies[0].items() if pattern.matches(field)}

    return _Call("HSCAN", [Command("HGETALL", key)], result)


def _seconds(word: bytes, per_second: int = 1) -> float:
    try:
        return max(0, min(int(word), LONGEST * per_second)) / per_second
    except ValueError:
        raise ResponseError(f"the time {word!r:.40} is not an integer; give a whole number or a timedelta") from None


def _ttl(left: float | None) -> int:
    if left is None:
        return -2
    return -1 if left == math.inf else round(left)


def _decoded(result: object) -> object:
    if isinstance(result, (list, tuple)):
        return type(result)(map(_decoded, result))
    if isinstance(result, dict):
        return {_decoded(field): _decoded(value) for field, value in result.items()}
    return result.decode() if isinstance(result, bytes) else result


class RawConnection(CoreCommands):
    """Has the methods of `redis.Redis`, of which those for `COMMANDS` work."""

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

    def pipeline(self, transaction: bool = True, shard_hint: object = None) -> Pipeline:
        """Return a pipeline. It is atomic, also without `transaction`."""
        return Pipeline(self._client, self._cache, self._decodes)

    def execute_command(self, *words: Any, **_: Any) -> Any:
        return self._run([self._call(*words)])[0]

    def _call(self, command: str | bytes, *words: Any) -> _Call:
        name = (command.decode(errors="replace") if isinstance(command, bytes) else command).upper()
        if name not in COMMANDS:
            _refuse(name)
        return _translate(name, [bytes(self._encoder.encode(word)) for word in words])

    def _run(self, calls: Sequence[_Call], raise_on_error: bool = True) -> list[Any]:
        replies = iter(self._send([command for call in calls for command in call.commands]))
        results: list[object] = []
        for call in calls:
            own = list(islice(replies, len(call.commands)))
            if own and isinstance(own[0], str):
                error = ResponseError(f"{own[0]} ({call.name})")
                if raise_on_error:
                    raise error
                results.append(error)
            else:
                result = call.result(own)
                results.append(_decoded(result) if self._decodes else result)
        return results

    def _send(self, commands: list[Command]) -> list[Any]:
        try:
            return self._client.run(self._client.execute(self._cache, commands))
        except (CoterieError, pykka.ActorDeadError) as error:  # applications catch the errors of redis-py
            _log(type(error), f"a raw command for the cache {self._cache!r} has failed: {describe(error)}")
            refused = isinstance(error, (AccessDenied, ConfigError, InvalidRequest, PayloadTooLarge, VersionMismatch))
            raise (ResponseError if refused else redis.exceptions.ConnectionError)(describe(error)) from error


class Pipeline(RawConnection):
    """Collects commands, which `execute` runs in one step."""

    def __init__(self, client: CacheClient, cache: str, decodes: bool) -> None:
        super().__init__(client, cache, decodes)
        self._calls: list[_Call] = []

    def __len__(self) -> int:
        return len(self._calls)

    def __bool__(self) -> bool:
        return True  # also while it is empty: callers write `if pipeline:`

    def multi(self) -> None:
        """Do nothing, since each pipeline is a transaction."""

    def reset(self) -> None:
        self._calls = []

    def close(self) -> None:
        self.reset()

    def execute_command(self, *words: Any, **_: Any) -> Self:
        self._calls.append(self._call(*words))
        return self

    def execute(self, raise_on_error: bool = True) -> list[Any]:
        calls = self._calls
        self.reset()
        return self._run(calls, raise_on_error) if calls else []

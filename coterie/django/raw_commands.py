"""Translates commands of Redis for the cache, and the replies back."""

from __future__ import annotations

import functools
import logging
import math
import re
import time
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from redis.exceptions import ResponseError

from coterie.actors.runtime.durations import LONGEST
from coterie.django.cache_keys import Pattern, stored_key
from coterie.mesh.cache.commands import Command
from coterie.mesh.cache.messages import COUNTS

_UNITS: Final = {"EXPIRE": b"EX", "PEXPIRE": b"PX", "EXPIREAT": b"EXAT", "PEXPIREAT": b"PXAT"}


class Unsupported(Exception):
    """The cache lacks the command or option that the text names."""


class Call(NamedTuple):
    """The cache's commands for one of Redis. `result` converts their replies."""

    commands: list[Command]
    result: Callable[[list[Any]], object]


def translate(name: str, words: list[bytes]) -> Call:
    """Translate a command. Raises Unsupported, or ResponseError for its arity."""
    if name not in _TRANSLATORS:
        raise Unsupported(name)
    try:
        call = _TRANSLATORS[name](name, words)
    except ResponseError as error:  # on Redis, a wrong value doesn't stop the rest of a pipeline
        failure = error
        return Call([], lambda _: failure)
    if call is None or not all(command.has_its_arguments for command in call.commands):
        raise ResponseError(f"{name}: wrong number of arguments; give a key and all that the command needs")
    return call


def _all(commands: list[Command], convert: Callable[[list[Any]], object]) -> Call:
    """Return a call that fails if one of its commands does."""

    def result(replies: list[Any]) -> object:
        for reply in replies:
            if isinstance(reply, str):
                return ResponseError(reply)
        return convert(replies)

    return Call(commands, result)


def _one(
    name: str, key: bytes, *arguments: bytes, ttl: float | None = None, convert: Callable[[Any], object] = lambda reply: reply
) -> Call:
    return _all([Command(name, stored_key(key), arguments, ttl)], lambda replies: convert(replies[0]))


def _each(name: str, keys: list[bytes]) -> list[Command]:
    return [Command(name, stored_key(key)) for key in keys]


def _unchanged(name: str, words: list[bytes]) -> Call | None:
    return _one(name, *words) if words else None


def _for_keys(name: str, words: list[bytes]) -> Call | None:
    match name, words:
        case "PING", _:
            return Call([], lambda _: True)
        case "DEL" | "UNLINK", [_, *_]:
            return Call(_each("DEL", words), sum)
        case "EXISTS" | "TOUCH", [_, *_]:
            return Call(_each("TTL", words), lambda replies: len(replies) - replies.count(None))
        case "RENAME" | "RENAMENX", [key, target]:
            return _one(name, key, stored_key(target))
    return None


def _for_expiry(name: str, words: list[bytes]) -> Call | None:
    match name, words:
        case "TTL" | "PTTL" | "EXPIRETIME" | "PEXPIRETIME", [key]:
            return _one("TTL", key, convert=lambda left: _time_reply(name, left))
        case "PERSIST", [key]:
            return _one("EXPIRE", key, b"XX")
        case _, [key, when, *options] if name in _UNITS:
            conditions = {*map(bytes.upper, options)}
            if not any(conditions <= valid for valid in ({b"NX"}, {b"XX", b"GT"}, {b"XX", b"LT"})):
                raise ResponseError("the options are not compatible; give NX alone, or at most XX and one of GT and LT")
            return _one("EXPIRE", key, *conditions, ttl=_seconds_left(_UNITS[name], _integer(when)))
    return None


def _for_reading(name: str, words: list[bytes]) -> Call | None:
    match name, words:
        case "MGET", _:
            return Call(_each("GET", words), lambda replies: [None if isinstance(reply, str) else reply for reply in replies])
        case "GETRANGE", [key, first, last]:
            ends = _integer(first), _integer(last)
            return _one("GET", key, convert=lambda value: _substring(value or b"", *ends))
        case "GETDEL", [key]:
            return _one("GETEX", key, ttl=0.0)
        case "GETEX", [key, *options]:
            _, ttl = _flags_and_ttl(name, options, {b"PERSIST"})
            return _one(name if options else "GET", key, ttl=ttl)
    return None


def _for_writing(name: str, words: list[bytes]) -> Call | None:
    match name, words:
        case "SET", [key, value, *options]:
            return _set(key, value, options)
        case "SETEX" | "PSETEX", [key, ttl, value]:
            return _set(key, value, [b"EX" if name == "SETEX" else b"PX", ttl])
        case "GETSET", [key, value]:
            return _set(key, value, [b"GET"])
        case "SETNX", [key, value]:
            return _one("SET", key, value, b"NX")
        case "MSET", [_, *_] if len(words) % 2 == 0:
            return _all([Command("SET", stored_key(key), [value]) for key, value in _pairs(words)], all)
        case "MSETNX", [key, value, *others] if len(words) % 2 == 0:
            return _one(name, key, value, *(word for other, content in _pairs(others) for word in (stored_key(other), content)))
    return None


def _for_counters(name: str, words: list[bytes]) -> Call | None:
    match name, words:
        case "INCR" | "DECR", [key]:
            return _one("INCRBY", key, b"1" if name == "INCR" else b"-1")
        case "DECRBY", [key, amount]:
            return _one("INCRBY", key, b"%d" % -_integer(amount))
    return None


def _for_hashes(name: str, words: list[bytes]) -> Call | None:
    match name, words:
        case "HGET", [key, field]:
            return _one("HMGET", key, field, convert=lambda values: values[0])
        case "HEXISTS", [key, field]:
            return _one("HSTRLEN", key, field, convert=lambda length: length is not None)
        case "HSTRLEN", [key, field]:
            return _one("HSTRLEN", key, field, convert=lambda length: length or 0)
        case "HKEYS", [key]:
            return _one("HGETALL", key, convert=list)
        case "HVALS", [key]:
            return _one("HGETALL", key, convert=lambda fields: list(fields.values()))
        case "HMSET", [key, *items]:
            return _one("HSET", key, *items, convert=lambda _: True)
        case "HSCAN", [key, _, *options]:  # all fields in one step, as Redis does for a small hash
            pattern = Pattern(scan_options(name, options).get(b"MATCH", b"*"))
            return _one("HGETALL", key, convert=lambda fields: (0, {each: fields[each] for each in filter(pattern.matches, fields)}))
    return None


def _set(key: bytes, value: bytes, options: list[bytes]) -> Call:
    flags, ttl = _flags_and_ttl("SET", options, {b"NX", b"XX", b"GET", b"KEEPTTL"})
    if {b"NX", b"XX"} <= flags or (b"KEEPTTL" in flags and ttl is not None):
        raise ResponseError("syntax error; NX excludes XX, and KEEPTTL excludes an expiry")
    name = "STORE" if flags & {b"GET", b"KEEPTTL"} else "SET"
    return _one(name, key, value, *flags, ttl=ttl, convert=lambda reply: None if reply is False else reply)


def _flags_and_ttl(name: str, options: list[bytes], known: set[bytes]) -> tuple[set[bytes], float | None]:
    flags = set()
    ttl = None
    words = iter(options)
    for option in map(bytes.upper, words):
        if option in known:
            flags.add(option)
        elif option not in _UNITS.values():
            raise Unsupported(f"{name} with {option.decode(errors='replace')}")
        elif (number := _integer(next(words, b""))) > 0:
            ttl = _seconds_left(option, number)
        else:
            raise ResponseError("invalid expire time; give more than 0")
    return flags, ttl


def scan_options(name: str, options: list[bytes], *further: bytes) -> dict[bytes, bytes]:
    """Return the values of MATCH, COUNT and `further` options. Raises Unsupported."""
    words = iter(options)
    found = {option.upper(): next(words, b"") for option in words}
    for option in found.keys() - {b"MATCH", b"COUNT", *further}:
        raise Unsupported(f"{name} with {option.decode(errors='replace')}")
    return found


def _pairs(words: list[bytes]) -> Iterator[tuple[bytes, bytes]]:
    return zip(words[::2], words[1::2], strict=True)


def _integer(word: bytes) -> int:
    if not re.fullmatch(rb"0|-?[1-9]\d{0,18}", word) or int(word) not in COUNTS:
        raise ResponseError(f"the value {word!r:.40} is not an integer of 64 bits; give a whole number")
    return int(word)


def _seconds_left(unit: bytes, number: int) -> float:
    seconds = number / (1000 if unit.startswith(b"P") else 1)
    if unit.endswith(b"AT"):  # the leader's clock has no date
        seconds -= time.time()
    if seconds > LONGEST:
        _warn_of_longest_expiry()  # Redis accepts such a time, so this is no error.
    return float(max(0, min(seconds, LONGEST)))


@functools.cache  # once in a process
def _warn_of_longest_expiry() -> None:
    logging.getLogger("coterie.django").warning("coterie's cache shortens an expiry to its limit of 31 years; give a shorter one, or none")


def _time_reply(name: str, left: float | None) -> int:
    if left is None:
        return -2
    if left == math.inf:
        return -1
    seconds = left + time.time() if name.endswith("TIME") else left
    return round(seconds * 1000 if name.startswith("P") else seconds)


def _substring(value: bytes, first: int, last: int) -> bytes:
    if last < first < 0:
        return b""
    return value[first : (max(0, len(value) + last) if last < 0 else last) + 1]


_TRANSLATORS: Final = {
    name: translator
    for translator, names in (
        (_unchanged, ("TYPE", "GET", "STRLEN", "APPEND", "INCRBY", "INCRBYFLOAT")),
        (_unchanged, ("HMGET", "HGETALL", "HLEN", "HSET", "HSETNX", "HDEL", "HINCRBY", "HINCRBYFLOAT")),
        (_for_keys, ("PING", "DEL", "UNLINK", "EXISTS", "TOUCH", "RENAME", "RENAMENX")),
        (_for_expiry, ("TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME", "PERSIST", *_UNITS)),
        (_for_reading, ("MGET", "GETRANGE", "GETDEL", "GETEX")),
        (_for_writing, ("SET", "SETEX", "PSETEX", "GETSET", "SETNX", "MSET", "MSETNX")),
        (_for_counters, ("INCR", "DECR", "DECRBY")),
        (_for_hashes, ("HGET", "HEXISTS", "HSTRLEN", "HKEYS", "HVALS", "HMSET", "HSCAN")),
    )
    for name in names
}

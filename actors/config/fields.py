"""Validators and converters for the fields of `Config`.

A converter returns the usual form of a value, or an invalid value unchanged. The checks raise ValueError with a message that says what is valid.
The user gets a ConfigError that also names the field and its value.
"""

from __future__ import annotations

import base64
import binascii
import functools
import os
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final

import attrs

from coterie.actors.config.archive import KEY_LENGTH, NO_KEY, parse_archive
from coterie.actors.config.hosts import parse_hosts
from coterie.actors.errors import ConfigError
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.messages import Retention
from coterie.actors.runtime import arguments
from coterie.actors.runtime.arguments import if_valid, plain, trimmed, warn_once
from coterie.actors.runtime.durations import LONGEST, Duration, Seconds, is_bare, seconds
from coterie.proto.gossip_security import KEY_SIZES
from coterie.proto.record_batch import MAX_NAME
from coterie.proto.topic_command import MAX_TOPICS
from coterie.transport.addresses import Address, format_address, is_ip, parse_address
from coterie.transport.errors import AddressError, SecretError
from coterie.transport.secret import parse_secrets

Validator = Callable[[object, "attrs.Attribute[Any]", Any], None]

HIDDEN: Final = "(hidden)"  # This text replaces keys and secrets in error messages.
_HEX: Final = re.compile(r"[0-9A-Fa-f]+\Z")
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f]")


def _validator(check: Callable[[Any], object]) -> Validator:
    """Turn a check into an attrs validator that raises ConfigError."""

    def validate(_: object, field: attrs.Attribute[Any], value: object) -> None:
        try:
            check(value)
        except ValueError as error:
            raise ConfigError(field.name, value, str(error)) from None

    return validate


# -- simple values ----------------------------------------------------------------------------------------------------------------


def _to_seconds(field: attrs.Attribute[Any], value: Duration) -> float:
    try:
        number = duration(value)
    except ValueError as error:
        raise ConfigError(field.name, value, str(error)) from None
    if number == 0 and field.default != 0 and not field.metadata.get("may_be_zero"):
        raise ConfigError(field.name, value, "must be above zero")
    if number > LONGEST:
        raise ConfigError(field.name, value, "must be at most 30 years")
    return number


def duration(value: Duration) -> float:
    """Convert a duration to seconds. `check_durations` adds the checks of each field."""
    return 0.0 if value == "" else seconds(value)


def check_durations(_: type, declared: list[attrs.Attribute[Any]]) -> list[attrs.Attribute[Any]]:
    """Give each duration a converter that knows the field's name and default."""
    unchecked: object = duration  # The stubs of attrs don't know that a converter can be a function.
    return [each.evolve(converter=functools.partial(_to_seconds, each)) if each.converter is unchecked else each for each in declared]


def to_text(value: str) -> str:
    return trimmed(value) if isinstance(value, str) else value


def to_choice(value: str) -> str:
    return trimmed(value).lower() if isinstance(value, str) else value


def to_flag(value: bool | int | str) -> bool:
    return if_valid(arguments.switch, value)  # type: ignore[no-any-return]


def worker_by_default() -> bool:
    """Return `Config.worker` for code that doesn't set it. Raises ConfigError."""
    text = os.environ.get("COTERIE_WORKER", "")
    works = to_flag(text) if trimmed(text) else True
    if not isinstance(works, bool):
        raise ConfigError("COTERIE_WORKER", text, "must be true or false")
    return works


WORKER_DEFAULTS: Final = {"queues": "", "task_threads": 8, "processes": 2, "max_tasks": 0, "max_memory": 0}


def from_variable(name: str) -> Any:
    """Return the default of a worker's setting: its variable, if that is set."""

    def default() -> Any:
        return trimmed(os.environ.get(f"COTERIE_{name.upper()}", "")) or WORKER_DEFAULTS[name]

    return attrs.Factory(default)


def to_integer(value: int | float | str) -> int:
    return if_valid(arguments.whole, value)  # type: ignore[no-any-return]


def to_size(value: int | float | str) -> int:
    return if_valid(arguments.size, value)  # type: ignore[no-any-return]


def to_stored_name(value: str) -> str:
    """Remove a final line break, but no spaces or quotes: stored data has them."""
    name = plain(value).rstrip("\r\n") if isinstance(value, str) else value
    if name != to_text(name):
        warn_once(f"the spaces or quotes around {name!r} are part of the name; remove them, unless a node has stored this name")
    return name


def to_label(value: str) -> str:
    if isinstance(value, str) and value.rstrip("\r\n") != trimmed(value):
        warn_once(f"cluster_name={plain(value)!r} means {trimmed(value)!r}; remove the spaces and quotes around it")
    return to_text(value)


def text(limit: int) -> Validator:
    """Accept strings of at most `limit` bytes."""

    def check(value: object) -> None:
        if not isinstance(value, str):
            raise ValueError("must be a string")
        if len(value.encode()) > limit or _CONTROL_CHARACTER.search(value):
            raise ValueError(f"must have at most {limit} bytes and no control characters")

    return _validator(check)


def to_names(value: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted(set(value)))


@_validator
def topic_name(value: object) -> None:
    if not isinstance(value, str) or not 1 <= len(value.encode()) <= MAX_NAME:
        raise ValueError(f"must be a topic name of 1 to {MAX_NAME} bytes of UTF-8")


@_validator
def environment_variable(value: object) -> None:
    if not isinstance(value, str) or (value and not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", value)):
        raise ValueError("must be the name of an environment variable, such as CLUSTER_SEEDS")


@_validator
def flag(value: object) -> None:
    if not isinstance(value, bool):
        raise ValueError("must be True or False")


def one_of(*valid: str) -> Validator:
    def check(value: object) -> None:
        if value not in valid:
            raise ValueError("must be " + " or ".join(map(repr, valid)))

    return _validator(check)


def integer(low: int, high: int) -> Validator:
    def check(value: object) -> None:
        if not isinstance(value, int) or isinstance(value, bool) or not low <= value <= high:
            raise ValueError(f"must be a whole number from {low} to {high}")

    return _validator(check)


def size(low: int, high: int) -> Validator:
    def check(value: object) -> None:
        if not low <= arguments.size(value) <= high:
            raise ValueError(f"must be from {low} to {high} bytes")

    return _validator(check)


@_validator
def odd(value: int) -> None:
    if value % 2 == 0:
        raise ValueError(f"must be odd: {value} voters tolerate no more failures than {value - 1}")


def path(value: str | os.PathLike[str]) -> str:
    return arguments.path(value) if isinstance(value, (str, bytes, os.PathLike)) else value


# -- addresses and names ----------------------------------------------------------------------------------------------------------


def to_address(value: str | tuple[str, int]) -> str:
    """Convert text, or a host and a port as for `socket.bind`, to `host:port`."""
    given: Any = value
    if _is_pair(given):
        return format_address(str(plain(given[0])), int(given[1]))
    return to_text(given)


def _is_pair(value: Any) -> bool:
    return isinstance(value, (tuple, list)) and len(value) == 2 and isinstance(value[1], int)


def to_csv(value: str | Iterable[str | tuple[str, int]]) -> str:
    """Convert a list, or text with any separators, to text with commas."""
    given: Any = value
    if isinstance(given, str):
        parts = arguments.items(given)
        return plain(given) if parts == split_csv(given) or not parts else ",".join(parts)
    if not isinstance(value, Iterable) or isinstance(value, (bytes, Mapping)):
        return given  # type: ignore[no-any-return]
    return ",".join(str(to_address(part)) for part in ([given] if _is_pair(given) else given))


@_validator
def address(value: object) -> None:
    _parse_address(value)


def _parse_address(value: object) -> Address:
    if not isinstance(value, str):
        raise ValueError("must be text such as '127.0.0.1:9520', or a host and a port such as ('127.0.0.1', 9520)")
    return parse_address(value)


@_validator
def optional_address(value: object) -> None:
    if value != "":
        _parse_address(value)


def split_csv(csv: str) -> list[str]:
    """Split a list at its commas, and omit empty parts."""
    return [part for part in (part.strip() for part in csv.split(",")) if part]


def _parts(value: object, example: str) -> list[str]:
    if not isinstance(value, str):
        raise ValueError(f"must be text such as {example!r}")
    return split_csv(value)


@_validator
def seed_list(value: object) -> None:
    for part in _parts(value, "host:port,host:port"):
        host, port = parse_address(part)
        if not host or not port:
            raise ValueError(f"{part!r} is not the gossip address of another node, host:port")


@_validator
def queue_list(value: object) -> None:
    if not _parts(value, "default,ocr") and value:
        raise ValueError("names no queue; leave it empty to run all queues")
    if _CONTROL_CHARACTER.search(str(value)):
        raise ValueError("must have no control characters")


@_validator
def host_list(value: object) -> None:
    for part in _parts(value, "node1.example.com,cluster.example.com"):
        try:
            parse_address(f"{part}:1")
        except AddressError:
            raise ValueError(f"{part!r} is not a host name; remove scheme and port") from None


@_validator
def replica_list(value: object) -> None:
    if not _parts(value, "shop") and value:
        raise ValueError("names no host")
    parse_hosts(str(value))


@_validator
def dns_name_list(value: object) -> None:
    for part in _parts(value, "_gossip._udp.example.com,nodes.example.com"):
        try:
            valid = all(_with_port(part, 1))
        except AddressError:
            valid = False
        if not valid:
            raise ValueError(f"{part!r} must be a name, or an address host:port")


def dns_servers(csv: str) -> tuple[Address, ...]:
    """Parse a list of addresses separated by commas. Raises ValueError."""
    servers = tuple(_with_port(part, 53) for part in _parts(csv, "10.0.0.2,10.0.0.3:5353"))
    for server in servers:
        if not is_ip(server.host) or not server.port:
            raise ValueError(f"{str(server)!r} must be the IP address of a DNS server, such as '10.0.0.2' or '10.0.0.3:5353'")
    return servers


dns_server_list: Final = _validator(dns_servers)


def _with_port(text: str, default: int) -> Address:
    """Parse a host with or without a port. Raises AddressError."""
    return Address(text, default) if is_ip(text) else parse_address(text if ":" in text else f"{text}:{default}")


# -- retention --------------------------------------------------------------------------------------------------------------------


_LIMITS: Final = "records|bytes|size|age"
# Only a colon before a limit counts, since a topic may contain colons too.
_RULE_COLON: Final = re.compile(rf":\s*(?=(?:{_LIMITS})\s*=)", re.IGNORECASE)
_LIMIT: Final = re.compile(rf"(?:^|[\s,]+)({_LIMITS})\s*=\s*", re.IGNORECASE)
_COMMENT: Final = re.compile(r"(?:^|\s)#\s.*", re.MULTILINE)


def to_rules(value: str | Collection[str | Retention] | Mapping[str, str | Mapping[str, Any]]) -> str:
    """Convert a list of rules, or {pattern: limits}, to text."""
    given: Any = value
    if isinstance(given, Mapping):
        return "; ".join(_rule_text(pattern, limits) for pattern, limits in given.items())
    if isinstance(given, Retention):
        limits = {"records": given.records, "bytes": given.size, "age": _with_unit(given.age)}
        return _rule_text(given.pattern, limits)
    if isinstance(given, (list, tuple)):
        return "; ".join(str(to_rules(rule)) for rule in given)
    return plain(given)  # type: ignore[no-any-return]


def _rule_text(pattern: str, limits: Any) -> str:
    if isinstance(limits, Mapping):
        given = {plain(name): limit for name, limit in limits.items() if limit is not None}
        limits = " ".join(f"{name}={if_valid(_age_text if name == 'age' else arguments.size, limit)}" for name, limit in given.items())
    return f"{plain(pattern)}: {plain(limits)}"


def _age_text(age: Duration) -> object:
    """Return an age as text. A bare number stays one, so that `Config` refuses it."""
    return seconds(age) if is_bare(age) else _with_unit(seconds(age))


def _with_unit(age: float | None) -> object:
    return f"{age:.9f}".rstrip("0").removesuffix(".") + "s" if isinstance(age, float) else age


def retention_rules(text: str, read_age: Callable[[str], float] = seconds) -> tuple[Retention, ...]:
    """Parse retention rules. Raises ValueError.

    Each rule has the form `PATTERN: records=N bytes=SIZE age=DURATION`. Semicolons, commas, spaces or line breaks separate them.
    """
    if not isinstance(text, str):
        raise ValueError("must be text such as 'logs.*: records=1000 age=24h; audit: bytes=5GB'")
    rules = tuple(rule for part in _COMMENT.sub("", trimmed(text)).split(";") if part.strip() for rule in _rules(part.strip(), read_age))
    if len(rules) > MAX_TOPICS:
        raise ValueError(
            f"has {len(rules):,} rules, but the cluster stores at most {MAX_TOPICS:,}; join topics in patterns such as 'logs.*'"
        )
    return rules


retention_list: Final = _validator(retention_rules)


def _rules(text: str, read_age: Callable[[str], float]) -> list[Retention]:
    """Parse rules that have no semicolons between them."""
    pattern, *rest = _RULE_COLON.split(text)
    rules = []
    for number, part in enumerate(rest or [""], 1):
        pattern = trimmed(pattern)
        if not pattern or not part or re.search(r"[\r\n]|\w=\S*\s", pattern):
            raise ValueError(f"{text!r} must have a pattern, a colon and limits, such as 'logs.*: records=1000 age=24h'")
        if "," in pattern or ": " in pattern:
            warn_once(f"retain_topics: {pattern!r} is read as one pattern; if you mean several, give each its own limits")
        limits, following = (part, "") if number == len(rest) else _limits_and_pattern(part)
        rules.append(Retention(pattern, **_limits(limits, read_age)))
        pattern = following
    return rules


def _limits_and_pattern(text: str) -> tuple[str, str]:
    """Split a rule's limits from the next pattern. Both may contain spaces."""
    for gap in reversed(list(re.finditer(r"[\s,]+", text.rstrip()))):
        if isinstance(if_valid(_limits, text[: gap.start()]), dict):
            return text[: gap.start()], text[gap.end() :]
    raise ValueError(f"{text!r} must be limits such as 'records=1000 age=24h', and then a semicolon before the next pattern")


def _limits(text: str, read_age: Callable[[str], float] = seconds) -> dict[str, Any]:
    _, *parts = _LIMIT.split(text.rstrip().removesuffix(","))
    found: dict[str, Any] = {}
    for name, value in zip(map(str.lower, parts[::2]), parts[1::2], strict=True):
        try:
            if name == "age":
                found["age"] = Seconds(read_age(value))
                continue
            number = arguments.whole(value) if name == "records" else arguments.size(value)
            if not 0 < number <= 1 << 50:
                raise ValueError("give a whole number above zero")
        except ValueError as error:
            raise ValueError(f"{f'{name}={value}'!r}: {error}; the limits are records=N, bytes=SIZE and age=DURATION") from None
        found["records" if name == "records" else "size"] = number
    return found


# -- the application --------------------------------------------------------------------------------------------------------------


@_validator
def application(value: object) -> None:
    for each in value if isinstance(value, (list, tuple)) else [value]:
        _check_handler(each)


def _check_handler(value: object) -> None:
    if value is None or (hasattr(value, "actor_urn") and hasattr(value, "ask")):
        return
    with IMPORTING:
        from coterie.actors.handler import METHODS, HandlerActor
    if isinstance(value, type):
        if not issubclass(value, HandlerActor):
            raise ValueError("is a class that doesn't inherit from HandlerActor; inherit from HandlerActor, or pass an object")
    elif not any(callable(getattr(value, name, None)) for name in METHODS):
        raise ValueError(f"must be a handler actor, or an object with at least one of {', '.join(METHODS)}")


@_validator
def callback(value: object) -> None:
    if value is not None and not callable(value):
        raise ValueError("must be callable, or None")


# -- gossip keys ------------------------------------------------------------------------------------------------------------------


def parse_keys(value: str) -> tuple[bytes, ...]:
    """Parse a list of gossip keys in hex or base64, separated by commas.

    If a key is valid in both notations, it is read as hex.

    Raises:
        ValueError: A key is not valid. The message names the key's position in the list, but never contains the key.
    """
    keys: list[bytes] = []
    for place, text in enumerate(split_csv(value), 1):
        try:
            if len(text) // 2 in KEY_SIZES and len(text) % 2 == 0 and _HEX.match(text):
                key = bytes.fromhex(text)
            else:
                key = base64.b64decode(text, validate=True)
        except binascii.Error, ValueError:
            raise ValueError(f"key {place} is neither base64 nor hex") from None
        if len(key) not in KEY_SIZES:
            raise ValueError(f"key {place} has {len(key)} bytes")
        keys.append(key)
    if value and not keys:
        raise ValueError("contains no key")
    return tuple(keys)


def gossip_key(_: object, field: attrs.Attribute[Any], value: object) -> None:
    try:
        if not isinstance(value, str):
            raise ValueError("is not a string")
        parse_keys(value)
    except ValueError as error:
        remedy = f"{error}; must be keys of 16, 24 or 32 random bytes in base64 or hex, separated by commas"
        raise ConfigError(field.name, HIDDEN, remedy) from None


def secret(_: object, field: attrs.Attribute[Any], value: object) -> None:
    if not isinstance(value, str):
        raise ConfigError(field.name, HIDDEN, "must be the text that `coterie secret` prints")
    try:
        if value:
            parse_secrets(value)
    except SecretError as error:
        raise ConfigError(field.name, HIDDEN, str(error)) from None


def archive(_: object, field: attrs.Attribute[Any], value: object) -> None:
    try:
        if value != "":
            parse_archive(value if isinstance(value, str) else "")
    except ValueError as error:
        raise ConfigError(field.name, HIDDEN, str(error)) from None


def archive_key(_: object, field: attrs.Attribute[Any], value: object) -> None:
    if not isinstance(value, str) or (0 < len(value) < KEY_LENGTH and value != NO_KEY):
        raise ConfigError(field.name, HIDDEN, f"must have at least {KEY_LENGTH} characters, or be {NO_KEY}; `coterie secret` makes a key")


def secret_path(_: object, field: attrs.Attribute[Any], value: object) -> None:
    """Refuse a secret in place of its file, because paths appear in errors and logs."""
    if isinstance(value, str) and re.fullmatch(r"[\w+=,\s-]+", value):
        try:
            parse_secrets(value)
        except SecretError:
            return
        raise ConfigError(
            field.name,
            HIDDEN,
            f"looks like a secret, not like a path; give it as {field.name.removesuffix('_file')}, or begin the path with ./",
        )

"""Validators and converters for the fields of `Config`.

The checks raise ValueError with a message that says what is valid. The user gets a ConfigError that also names the field and its value.
"""

from __future__ import annotations

import base64
import binascii
import os
import re
from collections.abc import Callable
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

import attrs

from coterie.actors.errors import ConfigError
from coterie.actors.messages import Retention
from coterie.actors.runtime.durations import LONGEST, seconds
from coterie.actors.runtime.imports import IMPORTING
from coterie.proto.gossip_security import KEY_SIZES
from coterie.proto.record_batch import MAX_NAME
from coterie.transport.addresses import Address, is_ip, parse_address
from coterie.transport.errors import AddressError

Validator = Callable[[object, "attrs.Attribute[Any]", Any], None]

HIDDEN: Final = "(hidden)"  # replaces gossip keys in error messages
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


def _to_seconds(value: object, field: attrs.Attribute[Any]) -> float:
    try:
        number = 0.0 if value == "" else seconds(value)
    except ValueError as error:
        raise ConfigError(field.name, value, str(error)) from None
    if number == 0 and field.default != 0:
        raise ConfigError(field.name, value, "must be above zero")
    if number > LONGEST:
        raise ConfigError(field.name, value, "must be at most 30 years")
    return number


if TYPE_CHECKING:  # type checkers know what a field accepts only if its converter is a function

    def duration(value: float | str | timedelta) -> float:
        """Convert a duration to seconds. Zero is valid only if it is the default."""
        ...
else:
    duration = attrs.Converter(_to_seconds, takes_field=True)


def text(limit: int) -> Validator:
    """Accept strings of at most `limit` bytes."""

    def check(value: object) -> None:
        if not isinstance(value, str):
            raise ValueError("must be a string")
        if len(value.encode()) > limit or _CONTROL_CHARACTER.search(value):
            raise ValueError(f"must have at most {limit} bytes and no control characters")

    return _validator(check)


@_validator
def not_empty(value: object) -> None:
    if not value:
        raise ValueError("must be a name that no other node of the cluster has")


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


@_validator
def odd(value: int) -> None:
    if value % 2 == 0:
        raise ValueError(f"must be odd: {value} voters tolerate no more failures than {value - 1}")


def path(value: str | os.PathLike[str]) -> str:
    return os.fspath(value) if isinstance(value, os.PathLike) else value


# -- addresses and names ----------------------------------------------------------------------------------------------------------


@_validator
def address(value: object) -> None:
    parse_address(value if isinstance(value, str) else "")


@_validator
def optional_address(value: object) -> None:
    if value != "":
        parse_address(value if isinstance(value, str) else "")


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
def host_list(value: object) -> None:
    for part in _parts(value, "node1.example.com,cluster.example.com"):
        try:
            parse_address(f"{part}:1")
        except AddressError:
            raise ValueError(f"{part!r} is not a host name; remove scheme and port") from None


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


def retention_rules(text: str) -> tuple[Retention, ...]:
    """Parse retention rules. Raises ValueError.

    The rules have the form `PATTERN: records=N bytes=N age=DURATION; PATTERN: …`.
    """
    if not isinstance(text, str):
        raise ValueError("must be text such as 'logs.*: records=1000 age=24h; audit: bytes=5000000'")
    return tuple(_retention(part.strip()) for part in text.split(";") if part.strip())


retention_list: Final = _validator(retention_rules)


def _retention(rule: str) -> Retention:
    pattern, _, limits = rule.rpartition(":")
    if not pattern.strip() or not limits.strip():
        raise ValueError(f"{rule!r} must have a pattern, a colon and limits, such as 'logs.*: records=1000 age=24h'")
    found: dict[str, Any] = {}
    for part in limits.split():
        name, _, value = part.partition("=")
        if name == "age":
            found["age"] = seconds(value)
        elif name in ("records", "bytes") and value.isascii() and value.isdigit() and 0 < int(value) <= 1 << 50:
            found["records" if name == "records" else "size"] = int(value)
        else:
            raise ValueError(f"{part!r} must be records=N, bytes=N (whole numbers above zero) or age=DURATION")
    return Retention(pattern.strip(), **found)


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
        except (binascii.Error, ValueError):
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

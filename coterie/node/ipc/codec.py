"""Encodes messages for the socket between a node and its service.

The two sides may run different versions. An object is sent as the name of its class and its fields by name.
The reader ignores unknown fields, and uses the defaults of missing ones.
"""

from __future__ import annotations

import builtins
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

import attrs
import msgpack
import pykka
from opentelemetry.trace import SpanContext

from coterie.actors import errors, handler, handler_messages
from coterie.actors.errors import CoterieError, VersionMismatch, describe
from coterie.actors.messages import events, requests, status
from coterie.actors.runtime.arguments import plain
from coterie.actors.runtime.durations import known_seconds
from coterie.actors.state_file import StateFile
from coterie.actors.tracing import Traced, from_text, to_text
from coterie.mesh.broadcasts import messages as live_messages
from coterie.mesh.cache import messages as cache_messages
from coterie.node.ipc import messages as own
from coterie.node.ipc import telemetry
from coterie.proto.packing import small_packer
from coterie.state import messages as shared_state
from coterie.transport.bugs import REMOTE_FRAMES, remote_frames

MAX_BYTES: Final = 256 << 20  # One encoded object has at most this many bytes.
MAX_TRACEBACK: Final = 4000  # A traceback is cut to this many characters.

OBJECT, ERROR, CONTEXT, _FILE = range(1, 5)
_CLASSES: Final[dict[str, type]] = {
    name: made
    for module in (requests, status, events, handler, handler_messages, own, telemetry, shared_state, cache_messages, live_messages)
    for name, made in vars(module).items()
    if isinstance(made, type) and made.__module__ == module.__name__ and attrs.has(made)
} | {"Traced": Traced}
# Some command classes are generated from the table of formats, so the search above misses them.
_CLASSES.update({made.__name__: made for made in shared_state.STATE_COMMANDS})
_FIELDS: Final[dict[type, tuple[str, ...]]] = {
    made: tuple(field.name for field in attrs.fields(made) if "local" not in field.metadata)
    for made in _CLASSES.values()
    if attrs.has(made)
} | {Traced: Traced.__slots__}
_ERRORS: Final = {
    made.__name__: made for made in (*vars(errors).values(), pykka.ActorDeadError) if isinstance(made, type) and issubclass(made, Exception)
}


class Unreadable(VersionMismatch):
    """Replaces an object of an unknown class, or a file that this process can't open."""


def encoder() -> msgpack.Packer:
    """Return an encoder for one thread. See `encode`."""
    return small_packer(default=_default, strict_types=True, unicode_errors="surrogatepass")


def encode(value: Any) -> bytes:
    """Encode data of simple types and the classes above.

    Raises TypeError, ValueError or OverflowError for anything else.
    """
    encoded: bytes = encoder().pack(value)
    return encoded


def decoder(local: bool = True) -> msgpack.Unpacker:
    """Return a decoder for a stream of objects. Lists become tuples.

    Args:
        local: Whether the sender runs on this machine. Only then may it name a file.
    """
    return msgpack.Unpacker(max_buffer_size=MAX_BYTES, **_OPTIONS[local])


def decode(data: bytes, local: bool = True) -> Any:
    """Decode one object. Raises ValueError for garbage."""
    return msgpack.unpackb(data, **_OPTIONS[local])  # `unpackb` is cheaper than an `Unpacker`, which would allocate 1 MB.


def _default(value: Any) -> Any:
    fields = _FIELDS.get(value.__class__)
    if fields is not None:
        content = {name: getattr(value, name) for name in fields}
        if value.__class__ is handler_messages.Delivered and isinstance(value.error, CoterieError):
            content["error"] = msgpack.ExtType(ERROR, encode(_parts(value.error, is_of_handler=True)))
        return msgpack.ExtType(OBJECT, encode((value.__class__.__name__, content)))
    if isinstance(value, BaseException):
        return msgpack.ExtType(ERROR, encode(_parts(value)))
    if isinstance(value, SpanContext):
        return msgpack.ExtType(CONTEXT, to_text(value).encode())
    if isinstance(value, StateFile):
        return msgpack.ExtType(_FILE, encode(value.give_away()))
    if isinstance(value, Path):
        return str(value)
    if isinstance(value, tuple):  # The decoder turns the list back into a tuple.
        return list(value)
    if isinstance(value, str):
        return plain(value)
    simple: Any
    for simple in (dict, list, bytes, int, float):
        if isinstance(value, simple) and value.__class__ is not simple:
            return simple(value)
    raise TypeError(f"{type(value).__name__} can't be sent to another process")


def _remote_extension(code: int, data: bytes) -> Any:
    if code == _FILE:
        raise ValueError("a message from another machine names a file")
    return _extension(code, data, local=False)


def _extension(code: int, data: bytes, local: bool = True) -> Any:
    if code == ERROR:
        return build_error(*decode(data, local))
    if code == CONTEXT:
        return from_text(data.decode())
    if code == _FILE:
        path, blocks, size = decode(data)
        try:
            return StateFile.take_over(path, blocks, size)
        except OSError as error:
            return Unreadable(f"{path}: {error.strerror}; use the same path for the data directory in all processes")
    return build(*decode(data, local))


_OPTIONS: Final[dict[bool, dict[str, Any]]] = {
    local: {"ext_hook": hook, "use_list": False, "strict_map_key": False, "unicode_errors": "surrogatepass"}
    for local, hook in ((True, _extension), (False, _remote_extension))
}


def class_of(name: str) -> type | None:
    """Return the class of messages with this name, or None."""
    return _CLASSES.get(name)


def build(name: str, fields: dict[str, Any]) -> Any:
    """Return an object, or an `Unreadable` if its class is unknown."""
    made = _CLASSES.get(name)
    if made is None:
        return Unreadable(f"this version of coterie does not know {name:.80}; restart the service and its node with the same version")
    if made is status.Retention:
        fields = fields | {"age": known_seconds(fields.get("age"))}
    known = _FIELDS[made]
    if tuple(fields) == known:
        return made(**fields)
    return made(**{field: value for field, value in fields.items() if field in known})


def _parts(error: BaseException, is_of_handler: bool = False) -> tuple[Any, ...]:
    """Return the class names, text, attributes and traceback of an error.

    Only errors of the application's code have a traceback.
    """
    names = [made.__name__ for made in type(error).__mro__]
    if isinstance(error, CoterieError):
        simple = (str, int, float, bytes, tuple, list, dict, type(None))
        attributes = {name: value for name, value in vars(error).items() if isinstance(value, simple)}
        if not is_of_handler:
            return names, str(error), attributes, ""
        attributes.pop("__notes__", None)  # The notes would arrive as a tuple, which `add_note` refuses.
        return names, str(error), attributes, remote_frames(error, MAX_TRACEBACK)
    text = describe(error).removeprefix(f"{type(error).__name__}: ")
    return names, text, {}, remote_frames(error, MAX_TRACEBACK)


def build_error(names: tuple[str, ...], text: str, attributes: dict[str, Any], trace: str) -> BaseException:
    """Return an error for the result of `_parts`."""
    made = _ERRORS.get(names[0]) or _foreign(names)
    error: BaseException = made.__new__(made)
    error.args = (text,)  # The constructor is skipped, because some build their text from other arguments.
    vars(error).update({"reason": ""} | attributes)
    if trace:
        vars(error)[REMOTE_FRAMES] = trace
        error.add_note(f"In the application's process:\n{trace}")
    return error


@lru_cache(256)
def _foreign(names: tuple[str, ...]) -> type[BaseException]:
    """Return a class for an error of the application or of Python.

    It has the name of the original class, and inherits from the nearest base that exists here.
    Exception groups are skipped as bases, because they can't be created without their errors.
    """
    known = _ERRORS | {name: made for name, made in vars(builtins).items() if isinstance(made, type) and issubclass(made, BaseException)}
    base = next((known[name] for name in names if name in known and not issubclass(known[name], BaseExceptionGroup)), Exception)
    made: type[BaseException] = type(names[0], (base,), {"__str__": lambda self: self.args[0], "__module__": "builtins"})
    return made

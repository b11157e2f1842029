"""Converts protobuf messages to and from the JSON of go-cluster's nodes.

Supports the messages of `cluster.proto` and `client.proto`, whose gRPC methods accept both JSON and protobuf. The JSON follows the rules of
Go's `encoding/json`. We don't use protobuf's own JSON format, because it writes 64-bit integers as strings, which Go's decoder refuses.
"""

from __future__ import annotations

from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from coterie.proto.errors import WireError
from coterie.proto.untrusted import decode_base64, dump_json, encode_base64, json_type, parse_json, parse_protobuf, shown

_OMITTED: Final = ("leader", "error")  # fields that are omitted if they are empty
_MAX_UINT64: Final = (1 << 64) - 1


def is_json(body: bytes) -> bool:
    """Return whether a request is JSON rather than protobuf.

    In protobuf, these messages never begin with `{`.
    """
    return body[:1] == b"{"


def read[M: Message](kind: type[M], body: bytes) -> M:
    """Decode a message from JSON or protobuf. Raises WireError."""
    if is_json(body):
        return read_json(kind, body)
    return parse_protobuf(kind, body)


def write(message: Message, as_json: bool) -> bytes:
    return write_json(message) if as_json else message.SerializeToString()


def write_json(message: Message) -> bytes:
    """Encode a message as compact JSON.

    Like Go's encoder, omits an empty `leader` or `error`.
    """
    document: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if value or not (field.json_name in _OMITTED or (field.has_presence and not message.HasField(field.name))):
            document[field.json_name] = _document(field, value)
    if "error" in document and not document.get("data", True):
        del document["data"]
    return dump_json(document)


def _document(field: Any, value: Any) -> Any:
    if field.type == FieldDescriptor.TYPE_BYTES:
        return encode_base64(value)
    return dict(value) if _is_map(field) else value


def read_json[M: Message](kind: type[M], body: bytes) -> M:
    """Decode a message from JSON.

    Raises WireError with the name of the invalid field, and with the values that are valid.
    """
    return from_document(kind, parse_object(body))


def parse_object(body: bytes) -> dict[str, Any]:
    """Decode a JSON object. Raises WireError."""
    try:
        document = parse_json(body)
    except (ValueError, RecursionError) as error:
        raise WireError(f"the body is not JSON: {error}") from None
    if not isinstance(document, dict):
        raise WireError(f"the body is a JSON {json_type(document)}; send a JSON object")
    return document


def from_document[M: Message](kind: type[M], document: dict[str, Any]) -> M:
    """Convert a JSON object to a message. Raises WireError."""
    message = kind()
    for field in kind.DESCRIPTOR.fields:
        value = _find(document, field.json_name)
        if value is None and kind.DESCRIPTOR.file.name.endswith("client.proto"):  # these messages are ours, and not go-cluster's
            value = _find(document, field.name)
        if value is None:
            continue
        if _is_map(field):
            getattr(message, field.name).update(_texts(field.json_name, value))
        else:
            setattr(message, field.name, _value(field, value))
    return message


def _find(document: dict[str, Any], name: str) -> Any:
    value = document.get(name)
    if value is None:
        value = next((v for key, v in document.items() if key.lower() == name.lower() and v is not None), None)
    return value


def _value(field: Any, value: Any) -> Any:
    """Convert a JSON value to the type of the field with the descriptor `field`."""
    name = field.json_name
    match field.type:
        case FieldDescriptor.TYPE_STRING:
            return _text(name, value)
        case FieldDescriptor.TYPE_BYTES:
            return _bytes(name, value)
        case FieldDescriptor.TYPE_BOOL:
            if not isinstance(value, bool):
                raise WireError(f"{name}={shown(value)}: this is a JSON {json_type(value)}; give true or false")
            return value
        case FieldDescriptor.TYPE_UINT64:
            if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= _MAX_UINT64:
                raise WireError(f"{name}={shown(value)}: give a whole number from 0 to {_MAX_UINT64}")
            return value
    raise TypeError(f"{field.full_name}: this type of field is not supported, because cluster.proto and client.proto do not use it")


def _is_map(field: Any) -> bool:
    return field.message_type is not None and bool(field.message_type.GetOptions().map_entry)


def _texts(name: str, value: Any) -> dict[str, str]:
    if not isinstance(value, dict):
        raise WireError(f"{name}={shown(value)}: this is a JSON {json_type(value)}; give an object of strings")
    return {_text(name, key): _text(f"{name}.{key}", text) for key, text in value.items()}


def _text(name: str, value: Any) -> str:
    if not isinstance(value, str):
        raise WireError(f"{name}={shown(value)}: this is a JSON {json_type(value)}; give a string")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise WireError(f"{name}={shown(value)}: it contains half of a surrogate pair; give valid Unicode text") from None
    return value


def _bytes(name: str, value: Any) -> bytes:
    text = _text(name, value)
    try:
        return decode_base64(text)
    except ValueError as error:
        raise WireError(f"{name}={shown(text)}: this is not base64: {error}; give the standard alphabet with padding") from None

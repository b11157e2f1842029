"""Encodes and decodes gossip messages on TCP streams.

A stream contains one message in each direction.

An outgoing stream has these layers, from the outside: label, encryption, compression, message. The answer has no label.
If a length exceeds its limit, the decoder refuses the message before the data arrives. It ignores any bytes after the message.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Final

from coterie.proto import lzw
from coterie.proto.errors import Stranger, WireError, error_text
from coterie.proto.gomsgpack import Frames, Schema, StructReader, pack, pack_map, pack_signed
from coterie.proto.gossip_codec import (
    ACK,
    COMPRESS,
    ENCRYPT,
    ERR,
    PING,
    PUSH_PULL,
    USER,
    decode_compressed,
    decode_message,
    decode_node_state,
    encode_message,
    encode_node_state,
)
from coterie.proto.gossip_messages import Ack, Err, NodeState, Ping, PushPull, StreamMessage, User
from coterie.proto.gossip_security import LABEL_TYPE, PLAIN, Security, check_label

MAX_NODES: Final = 65_536  # as many as our membership can store; Go accepts 1,048,576
MAX_USER_STATE: Final = 20 << 20
MAX_USER_MESSAGE: Final = 20 << 20
MAX_SEALED: Final = 20 << 20
MAX_EXPANDED: Final = 40 << 20
# The total size of all members in a push/pull. Go has no such limit. A member has at most 0.6 KiB.
MAX_MEMBERS_BYTES: Final = 40 << 20
_MAX_COMPRESSED: Final = MAX_SEALED
_MAX_VALUE: Final = 1 << 20

_PUSH_PULL: Final[Schema] = {b"Join": StructReader.boolean, b"Nodes": StructReader.signed, b"UserStateLen": StructReader.signed}
_USER: Final[Schema] = {b"UserMsgLen": StructReader.signed}
_ERROR: Final[Schema] = {b"Error": StructReader.blob}

_Reading = Generator[None, None, StreamMessage]


def encode_stream(message: StreamMessage | bytes, security: Security | None = None, answer: bool = False) -> bytes:
    """Encode a message for a stream.

    Args:
        message: The message, or its bytes if it is already encoded.
        answer: Whether the message answers a stream that the peer has opened.
    """
    guard = security or PLAIN
    plain = message if isinstance(message, bytes) else _encode_plain(message)
    if guard.encrypts:
        head = bytes((ENCRYPT,)) + (guard.seal_overhead + len(plain)).to_bytes(4, "big")
        plain = head + guard.seal(plain, head + guard.label)
    return plain if answer else guard.header() + plain


def _encode_plain(message: StreamMessage) -> bytes:
    if isinstance(message, Ping | Ack):
        return encode_message(message)
    if isinstance(message, User):
        return bytes((USER,)) + pack_map(b"\xaaUserMsgLen", pack_signed(len(message.data)), fields=1) + message.data
    if isinstance(message, Err):
        return bytes((ERR,)) + pack({"Error": message.error})
    header = (
        b"\xa4Join\xc3" if message.join else b"\xa4Join\xc2",
        b"\xa5Nodes" + pack_signed(len(message.nodes)),
        b"\xacUserStateLen" + pack_signed(len(message.user_state)),
    )
    return b"".join((bytes((PUSH_PULL,)), pack_map(*header, fields=3), *map(encode_node_state, message.nodes), message.user_state))


class StreamDecoder:
    """Decodes the message on a stream. After a WireError, the stream must be closed.

    Args:
        answer: Whether we opened the stream, so that the message is an answer.
    """

    def __init__(self, security: Security | None = None, answer: bool = False) -> None:
        self._frames = Frames(_MAX_COMPRESSED, "stream")
        self._reading = _read_stream(self._frames, security or PLAIN, answer)
        self._message: StreamMessage | None = None
        self._fault: WireError | None = None
        self._fed = 0

    def feed(self, data: bytes) -> StreamMessage | None:
        """Add received bytes.

        Returns the message, or None while it is incomplete. Raises WireError.
        """
        if self._fault is not None:
            raise self._fault.again()
        self._fed += len(data)
        if self._message is None:
            try:
                self._message = _advance(self._reading, self._frames, data)
            except WireError as error:
                self._fault = error.again()  # its traceback would keep this decoder and its buffers in a cycle
                raise
        return self._message

    def finish(self) -> None:
        """Raise WireError if the message is incomplete.

        Must be called at the end of the stream.
        """
        if self._message is None:
            raise self._fault.again() if self._fault else WireError(f"stream: cut off after {self._fed} bytes")


def _advance(reading: _Reading, frames: Frames, data: bytes) -> StreamMessage | None:
    try:
        for piece in frames.pieces(data):
            frames.feed(piece)
            next(reading)
    except StopIteration as done:
        message: StreamMessage = done.value
        return message
    return None


def _read_stream(frames: Frames, guard: Security, answer: bool) -> _Reading:
    """Read a message.

    A generator that yields whenever it needs more data, and returns the message.
    """
    if guard.label and not answer:
        yield from _read_label(frames, guard.label)
    kind = (yield from _exactly(frames, 1))[0]
    if kind == LABEL_TYPE:
        raise Stranger("wrong label", "label: the peer sent a label, and this node expects none")
    if kind == ENCRYPT and not guard.encrypts:
        raise Stranger(
            "encrypted",
            "stream: the message is encrypted, but this node has no encryption key: "
            "if the sender belongs to this cluster, give this node the same secret or gossip_key",
            answerable=True,
        )
    if kind != ENCRYPT and guard.encrypts:
        raise Stranger("no key", "stream: the message is not encrypted, but this node requires encryption", answerable=True)
    if kind != ENCRYPT:
        return (yield from _read_message(frames, kind))
    length = yield from _exactly(frames, 4)
    size = int.from_bytes(length, "big")
    if size > MAX_SEALED:
        raise WireError(f"stream: {size} encrypted bytes, and the limit is {MAX_SEALED}", answerable=True)
    sealed = yield from _exactly(frames, size)
    return _decode_whole(_opened(lambda: guard.open(sealed, bytes((ENCRYPT,)) + length + guard.label)), compressed=False)


def _opened(layer: Callable[[], bytes]) -> bytes:
    """Decode a layer.

    Marks its errors as answerable, because Go nodes send such errors to the peer.
    """
    try:
        return layer()
    except Stranger as error:
        raise Stranger(error.reason, str(error), answerable=True) from error
    except WireError as error:
        raise WireError(str(error), answerable=True) from error


def _read_label(frames: Frames, label: bytes) -> Generator[None]:
    if (yield from _exactly(frames, 1))[0] != LABEL_TYPE:
        check_label(b"", label)
    size = (yield from _exactly(frames, 1))[0]
    found = yield from _exactly(frames, size)
    if not found:
        raise WireError("label: the header contains an empty label")
    check_label(found, label)


def _decode_whole(plain: bytes, compressed: bool) -> StreamMessage:
    """Decode a complete message."""
    frames = Frames(_MAX_COMPRESSED, "stream")
    if not plain:
        raise WireError("stream: the encrypted or compressed message is empty", answerable=True)

    def read() -> _Reading:
        kind = (yield from _exactly(frames, 1))[0]
        if kind == COMPRESS and compressed:
            raise WireError("stream: a compressed message contains another compressed message")
        return (yield from _read_message(frames, kind))

    message = _advance(read(), frames, plain)
    if message is None:
        raise WireError(f"stream: cut off after {len(plain)} bytes")
    return message


def _read_message(frames: Frames, kind: int) -> _Reading:
    if kind in (PING, ACK):
        found = decode_message(bytes((kind,)) + (yield from _value(frames)))
        if isinstance(found, Ping | Ack):
            return found
    if kind == PUSH_PULL:
        return (yield from _read_push_pull(frames))
    if kind == USER:
        size = StructReader((yield from _value(frames)), "user").struct(_USER).get(b"UserMsgLen", 0)
        data = yield from _exactly(frames, _bounded(size, MAX_USER_MESSAGE, "user.UserMsgLen"))
        return User(data)
    if kind == COMPRESS:
        body = yield from _value(frames, _MAX_COMPRESSED)
        return _decode_whole(_opened(lambda: lzw.decompress(decode_compressed(body), MAX_EXPANDED)), compressed=True)
    if kind == ERR:
        text = StructReader((yield from _value(frames)), "err").struct(_ERROR).get(b"Error") or b""
        return Err(error_text(text))
    raise WireError(f"message type {kind} is not valid on a stream")


def _read_push_pull(frames: Frames) -> _Reading:
    header = StructReader((yield from _value(frames)), "pushPull").struct(_PUSH_PULL)
    count = _bounded(header.get(b"Nodes", 0), MAX_NODES, "pushPull.Nodes")
    state_size = _bounded(header.get(b"UserStateLen", 0), MAX_USER_STATE, "pushPull.UserStateLen")
    nodes: list[NodeState] = []
    room = MAX_MEMBERS_BYTES
    for _ in range(count):
        member = yield from _value(frames)
        room -= len(member)
        if room < 0:
            raise WireError(f"pushPull: the members have more than {MAX_MEMBERS_BYTES} bytes")
        nodes.append(decode_node_state(member))
    user_state = yield from _exactly(frames, state_size)
    return PushPull(header.get(b"Join", False), tuple(nodes), user_state)


def _value(frames: Frames, most: int = _MAX_VALUE) -> Generator[None, None, bytes]:
    while (value := frames.value(most)) is None:
        yield
    return bytes(value)


def _exactly(frames: Frames, size: int) -> Generator[None, None, bytes]:
    taken = bytearray()
    while len(taken) < size:
        chunk = frames.raw(size - len(taken))
        if not chunk:
            yield
        taken += chunk
    return bytes(taken)


def _bounded(value: int, limit: int, where: str) -> int:
    if not 0 <= value <= limit:
        raise WireError(f"{where}: {value} is not between 0 and {limit}")
    return value

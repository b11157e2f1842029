"""The exceptions of codecs, and functions that quote a peer's data in them."""

from __future__ import annotations

from typing import Final

TLS_RECORD: Final = 22  # the first byte of a TLS connection; no message of our protocols begins with this byte
TLS_AT_PLAIN_PORT: Final = "TLS at a plain port"


class WireError(Exception):
    """The data of a peer is invalid or exceeds a limit.

    The message says what is wrong and where. After this error, a decoder cannot find the next message in the stream, so the connection must
    be closed.

    Attributes:
        answerable: Whether the error is in the encryption or compression of a gossip stream. Go nodes send the text of such an error to the
            peer before they close the connection. After other errors, they close it without an answer.
    """

    def __init__(self, text: str, answerable: bool = False) -> None:
        super().__init__(text)
        self.answerable = answerable

    def again(self) -> WireError:
        """Return a copy of the error.

        A decoder raises the same error each time it is called.
        """
        return WireError(str(self), self.answerable)


class Stranger(WireError):
    """The peer's configuration does not match ours.

    The label, the key or the use of TLS differs. `reason` is the name of a counter.
    """

    def __init__(self, reason: str, text: str, answerable: bool = False) -> None:
        super().__init__(text, answerable)
        self.reason = reason

    def again(self) -> Stranger:
        return Stranger(self.reason, str(self), self.answerable)


MAX_ERROR_TEXT: Final = 4096  # bytes


def error_text(error: bytes) -> str:
    """Return the error text that a peer sent, shortened to `MAX_ERROR_TEXT` bytes.

    Escaping the invalid bytes of a longer text would be slow.
    """
    return error[:MAX_ERROR_TEXT].decode("utf-8", "backslashreplace")


def brief(value: object, most: int = 80) -> str:
    """Return the `repr` of a peer's value, shortened to `most` characters.

    Use this for error messages.

    `f"{value!r:.80}"` would first create the whole text, which blocks all threads for a long time if the value is large.
    """
    if isinstance(value, str | bytes | bytearray):
        return repr(value[:most])[:most]
    if not isinstance(value, list | tuple | dict):
        return repr(value)[:most]
    text = ""
    for item in value:  # a dict yields its keys
        if len(text) >= most:
            break
        text += f"{', ' if text else ''}{brief(item, most - len(text) - 1)}"
    return (f"{{{text}}}" if isinstance(value, dict) else f"[{text}]")[:most]

"""The exceptions for sockets, addresses and TLS.

Their messages name the address and say what to do.
"""

from __future__ import annotations

from typing import Final

BROKEN_OFF: Final = "handshakes broken off"  # the `TlsError.reason` if the peer closes the connection without a TLS alert


class AddressError(ValueError):
    """The text is not a valid address, or the name does not resolve."""


class BindError(OSError):
    """This process cannot listen on a local address."""

    def __str__(self) -> str:
        return self.strerror or super().__str__()


class DialError(OSError):
    """The peer cannot be reached, or does not answer as expected."""


class OtherUser(DialError):
    """The server belongs to another user of this machine, or to another machine."""


class StreamError(OSError):
    """A gossip stream was opened, but no valid answer arrived."""


class TlsError(OSError):
    """A TLS handshake or connection has failed. `reason` is the name of a counter."""

    def __init__(self, reason: str, text: str) -> None:
        super().__init__(text)
        self.reason = reason


class TlsFileError(ValueError):
    """A file with certificates or a key cannot be used.

    Attributes:
        setting: "ca", "cert" or "key", as in `TlsSettings`.
    """

    def __init__(self, setting: str, path: str, remedy: str) -> None:
        super().__init__(f"tls_{setting}={path!r}: {remedy}")
        self.setting, self.path, self.remedy = setting, path, remedy


class SecretError(ValueError):
    """The secret cannot be used.

    The message follows the name of the setting, and never contains the secret.
    """

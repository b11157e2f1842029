"""Adds and checks the labels and the encryption of gossip messages.

A label separates clusters that share a network. It is sent unencrypted, before each packet and at the start of each outgoing stream.
Encryption is AES-GCM. The first key encrypts. Decryption tries all keys, so keys can be changed while the cluster is running.
If there are keys, we refuse plain messages.

    encrypted message: version, nonce (12 bytes), ciphertext, tag (16 bytes)
    version 0: also pads the plaintext to blocks of 16 bytes; only old nodes send it
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import attrs

from coterie.proto.errors import Stranger, WireError

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

LABEL_TYPE: Final = 244
LABEL_MAX: Final = 255
KEY_SIZES: Final = (16, 24, 32)
NONCE_SIZE: Final = 12
TAG_SIZE: Final = 16
BLOCK_SIZE: Final = 16
# The number of bytes that encryption adds (version 1).
OVERHEAD: Final = 1 + NONCE_SIZE + TAG_SIZE
SECRET_VERSION: Final = 192  # begins a message that is encrypted with a cluster's secret; no plain message has this type


@attrs.define(frozen=True)
class Security:
    """The label and the keys of a cluster.

    Both may be empty. The first key is the primary key.

    `nonce(size)` must return different bytes for each message with the same key.

    Raises ValueError if the label has more than 255 bytes, or if a key does not have 16, 24 or 32 bytes.
    """

    label: bytes = b""
    keys: tuple[bytes, ...] = attrs.field(default=(), repr=False)
    nonce: Callable[[int], bytes] = attrs.field(default=os.urandom, repr=False, eq=False)
    _ciphers: tuple[AESGCM, ...] = attrs.field(init=False, repr=False, eq=False)

    def __attrs_post_init__(self) -> None:
        if len(self.label) > LABEL_MAX:
            raise ValueError(f"label must have at most {LABEL_MAX} bytes, got {len(self.label)}: choose a shorter label")
        for position, key in enumerate(self.keys):
            if len(key) not in KEY_SIZES:
                raise ValueError(f"keys[{position}] must have 16, 24 or 32 bytes, got {len(key)}")
        object.__setattr__(self, "_ciphers", _ciphers(self.keys) if self.keys else ())

    @property
    def encrypts(self) -> bool:
        return bool(self.keys)

    @property
    def overhead(self) -> int:
        """The number of bytes that the label and encryption add to a packet."""
        return (2 + len(self.label) if self.label else 0) + (self.seal_overhead if self.encrypts else 0)

    @property
    def seal_overhead(self) -> int:
        """The number of bytes that `seal` adds."""
        return OVERHEAD

    def refused(self, ip: str, error: Stranger) -> None:
        """Note that a peer's message was refused. Any thread may call this."""

    def warnings(self, node: str) -> tuple[str, ...]:
        """Return the problems that an operator of `node` must solve."""
        return ()

    def header(self) -> bytes:
        """Return the header with the label, for packets and outgoing streams.

        Returns b"" if there is no label.
        """
        return bytes((LABEL_TYPE, len(self.label))) + self.label if self.label else b""

    def seal(self, plain: bytes, associated: bytes) -> bytes:
        """Encrypt `plain` with the primary key.

        Also authenticates `associated`, which is not sent.
        """
        if not self._ciphers:
            raise ValueError("there is no key to encrypt with: give Security at least one key")
        nonce = self.nonce(NONCE_SIZE)
        return b"\x01" + nonce + self._ciphers[0].encrypt(nonce, plain, associated)

    def open(self, sealed: bytes, associated: bytes) -> bytes:
        """Decrypt a message with the first matching key. Raises WireError."""
        if not sealed:
            raise WireError("encryption: empty")
        if sealed[0] == SECRET_VERSION:
            raise Stranger(
                "wrong key",
                "encryption: the peer uses a secret, and this node a gossip_key; if both belong to one cluster, give them the same settings",
            )
        if sealed[0] > 1:
            raise Stranger("no key", f"encryption: version {sealed[0]} is unknown; the message is probably not encrypted")
        if len(sealed) < OVERHEAD:
            raise Stranger(
                "no key",
                f"encryption: {len(sealed)} bytes, but an encrypted message has at least {OVERHEAD}; the message is probably not encrypted",
            )
        from cryptography.exceptions import InvalidTag

        nonce, ciphertext = sealed[1 : 1 + NONCE_SIZE], sealed[1 + NONCE_SIZE :]
        for cipher in self._ciphers:
            try:
                plain = cipher.decrypt(nonce, ciphertext, associated)
            except InvalidTag:
                continue
            return plain if sealed[0] == 1 else _unpad(plain)
        raise Stranger(
            "wrong key",
            f"encryption: none of {len(self._ciphers)} keys can decrypt the message; the peer uses another key or label, or the data was altered",
        )


def _ciphers(keys: tuple[bytes, ...]) -> tuple[AESGCM, ...]:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    return tuple(map(AESGCM, keys))


# No label and no encryption.
PLAIN: Final = Security()


def split_label(data: bytes) -> tuple[bytes, bytes] | None:
    """Split `data` into the label and the rest.

    The label is b"" if there is no header. Returns None if the header is incomplete.

    Raises WireError if the header contains an empty label.
    """
    if not data:
        return None
    if data[0] != LABEL_TYPE:
        return b"", data
    if len(data) < 2:
        return None
    if data[1] == 0:
        raise WireError("label: the header contains an empty label")
    end = 2 + data[1]
    return (data[2:end], data[end:]) if len(data) >= end else None


def check_label(found: bytes, expected: bytes) -> None:
    """Raise Stranger if the label is not the expected one. b"" means no label."""
    if found != expected:
        reason = "wrong label" if found else "no label"
        raise Stranger(reason, f"label: the peer sent {found!r}, and this node {f'expects {expected!r}' if expected else 'has no label'}")


def _unpad(plain: bytes) -> bytes:
    padding = plain[-1] if plain else 0
    if not 1 <= padding <= min(BLOCK_SIZE, len(plain)):
        raise WireError(f"encryption: {padding} bytes of padding are invalid in {len(plain)} bytes")
    return plain[:-padding]

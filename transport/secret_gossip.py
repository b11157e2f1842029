"""Encrypts gossip with the keys of a cluster's secrets.

During a rotation, a node can't know which secret a peer has. So each message has a key of its own, which either secret decrypts:

    version, nonce (12 bytes), the message's key under each secret (2 x 32 bytes), ciphertext, tag (16 bytes)
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

import attrs
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from coterie.proto.errors import Stranger
from coterie.proto.gossip_security import NONCE_SIZE, SECRET_VERSION, TAG_SIZE, Security
from coterie.transport.secret import SAME_SECRET

KEY_SIZE: Final = 16
SLOT_SIZE: Final = KEY_SIZE + TAG_SIZE
HEAD_SIZE: Final = 1 + NONCE_SIZE + 2 * SLOT_SIZE  # the same with one secret, so that a rotation doesn't change what fits in a packet
OTHER_SECRET: Final = "another secret"
WARN_FOR: Final = 60.0  # seconds after the last message with another secret
MAX_NAMED: Final = 5


@attrs.define(frozen=True)
class SecretSecurity(Security):
    """The label of a cluster, and the keys of its secrets.

    Attributes:
        current_keys: Returns one or two keys. They change with the secret's file.
    """

    current_keys: Callable[[], tuple[bytes, ...]] = attrs.field(kw_only=True, repr=False)
    clock: Callable[[], float] = attrs.field(default=time.monotonic, kw_only=True, repr=False)
    _strangers: dict[str, float] = attrs.field(factory=dict, init=False, repr=False, eq=False)  # {IP address: when it was last refused}

    @property
    def encrypts(self) -> bool:
        return True

    @property
    def seal_overhead(self) -> int:
        return HEAD_SIZE + TAG_SIZE

    def seal(self, plain: bytes, associated: bytes) -> bytes:
        keys, nonce, own = self.current_keys(), self.nonce(NONCE_SIZE), self.nonce(KEY_SIZE)
        head = bytes((SECRET_VERSION,)) + nonce + b"".join(AESGCM(key).encrypt(nonce, own, None) for key in (keys[0], keys[-1]))
        return head + AESGCM(own).encrypt(nonce, plain, head + associated)

    def open(self, sealed: bytes, associated: bytes) -> bytes:
        if len(sealed) < self.seal_overhead or sealed[0] != SECRET_VERSION:
            raise Stranger("no secret", f"the peer has no secret, or a gossip_key of its own: {SAME_SECRET}")
        head = sealed[:HEAD_SIZE]
        nonce, slots = head[1 : 1 + NONCE_SIZE], head[1 + NONCE_SIZE :]
        for key in self.current_keys():
            for slot in (slots[:SLOT_SIZE], slots[SLOT_SIZE:]):
                try:
                    own = AESGCM(key).decrypt(nonce, slot, None)
                except InvalidTag:
                    continue
                try:
                    return AESGCM(own).decrypt(nonce, sealed[HEAD_SIZE:], head + associated)
                except InvalidTag:
                    raise Stranger("wrong key", "the peer has another cluster_name, or the data was altered") from None
        raise Stranger(OTHER_SECRET, f"the peer has another secret: {SAME_SECRET}")

    def refused(self, ip: str, error: Stranger) -> None:
        if error.reason == OTHER_SECRET:
            self._strangers[ip] = self.clock()
            for oldest in list(self._strangers)[:-MAX_NAMED]:  # several threads call this, so don't iterate over the dict itself
                self._strangers.pop(oldest, None)

    def warnings(self, node: str) -> tuple[str, ...]:
        recent = sorted(ip for ip, when in self._strangers.copy().items() if self.clock() - when < WARN_FOR)
        if not recent:
            return ()
        return (f"{node} and a node at {', '.join(recent)} have different secrets: {SAME_SECRET}",)

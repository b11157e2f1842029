"""The TLS settings of a node or a client."""

from __future__ import annotations

import datetime
from typing import Literal

import attrs

TlsRole = Literal["node", "client"]


@attrs.define(frozen=True)
class TlsSettings:
    """Which files a node or client uses for TLS, and how it verifies its peers.

    Attributes:
        ca: File with the CA certificates that verify peers. If empty, clients use the CAs of the operating system, and servers require no
            certificates.
        cert: File with our own certificate. A client may have none.
        key: File with the private key of `cert`.
        server_name: The name that a server's certificate must contain, instead of the host to which we connect.
        skip_verify: Whether to accept any certificate of a server.
        node_id: The id that this node's certificate must contain. Other nodes' certificates must then contain their ids too. If empty, we
            don't check ids.
    """

    ca: str = ""
    cert: str = ""
    key: str = ""
    server_name: str = ""
    skip_verify: bool = False
    node_id: str = ""

    @property
    def paths(self) -> tuple[str, ...]:
        return tuple(filter(None, (self.ca, self.cert, self.key)))


@attrs.define(frozen=True)
class Issuer:
    """A CA in the chain of our certificate.

    Attributes:
        path: The file that contains its certificate.
    """

    subject: str
    path: str
    not_before: datetime.datetime
    not_after: datetime.datetime

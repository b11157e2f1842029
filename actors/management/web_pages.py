"""Refuses HTTP requests that come from the web pages of other sites.

An operator's browser can reach loopback and private addresses. A malicious page can therefore send requests to the node. The page can also
read the answers if it points its own host name at the node (DNS rebinding). Browsers send the page's site in `Origin` and the host name in
`Host`, and a page can change neither.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from typing import Final

from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from coterie.transport.addresses import is_ip

_AUTHORITY: Final = re.compile(r"(?P<host>\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+)(:[0-9]{1,5})?")
_LONGEST: Final = 100  # An error message quotes at most this many characters of a header.


class RefuseWebPages:
    """ASGI middleware that refuses requests from other sites.

    Answers 403 if `Origin` names another site, and 421 if a request over plain HTTP has an unknown host name.

    Args:
        hosts: Host names of this node. IP addresses and names without a dot are always accepted, because no attacker can register them.
    """

    def __init__(self, app: ASGIApp, hosts: Collection[str] = ()) -> None:
        self._app = app
        self._hosts = frozenset(_plain(host) for host in hosts)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        refusal = self._refusal(Headers(scope=scope), scope.get("scheme") == "https") if scope["type"] == "http" else None
        if refusal is None:
            await self._app(scope, receive, send)
            return
        status, text = refusal
        body = json.dumps({"error": text, "kind": "Refused"}, ensure_ascii=False).encode() + b"\n"
        await Response(body, status, media_type="application/json")(scope, receive, send)

    def _refusal(self, headers: Headers, tls: bool) -> tuple[int, str] | None:
        hosts = headers.getlist("host")
        if not tls and not all(map(self._is_ours, hosts)):  # Over TLS, the browser has already checked the name against the certificate.
            return 421, f"Host {_shown(hosts)} is not a name of this node: use an IP address, or add the name to mgmt_hosts"
        origins = headers.getlist("origin")
        if any(not hosts or _authority(origin) != hosts[0].lower() for origin in origins):
            return 403, (
                f"Origin {_shown(origins)} is another site than Host {_shown(hosts)}, so its web pages may not use this node; "
                "let your proxy pass on the browser's Host header with its port (nginx: proxy_set_header Host $http_host)"
            )
        if headers.get("sec-fetch-site") in ("cross-site", "same-site") and headers.get("sec-fetch-dest") != "document":
            return 403, "this request comes from a web page of another site, which may not use this node"
        return None

    def _is_ours(self, authority: str) -> bool:
        match = _AUTHORITY.fullmatch(authority)
        if match is None:
            return not authority  # HTTP/1.0 clients may send an empty name, which browsers never do.
        host = _plain(match["host"])
        return ("." not in host and ":" not in host) or host in self._hosts or is_ip(host)


def _plain(host: str) -> str:
    return host.lower().strip("[]").removesuffix(".")


def _authority(origin: str) -> str:
    """Return the host and port of an origin.

    Returns "" for `null`, which browsers send for pages without an origin.
    """
    return origin.lower().partition("://")[2]


def _shown(values: list[str]) -> str:
    return repr(", ".join(values)[:_LONGEST])

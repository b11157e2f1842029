"""Sends the HTTP requests of the commands for actors."""

from __future__ import annotations

from typing import Final

from coterie.cli.client import Target
from coterie.cli.cluster import refusal
from coterie.cli.output import REFUSED, CommandError, Document

AVAILABLE: Final = "actors are available"


def get_actor(target: Target, route: str, name: str, **fields: str | None) -> Document:
    from urllib.parse import urlencode

    query = {field: value for field, value in {"actor": name, **fields}.items() if value is not None}
    try:
        encoded = urlencode(query)
    except UnicodeEncodeError:
        raise CommandError("a name or a key is not valid UTF-8; check the encoding of the terminal", REFUSED) from None
    answer = target.require_http(AVAILABLE).get(f"/{route}?{encoded}")
    if "error" in answer:
        raise refusal(f"actor {name}", answer)
    return answer


def post_actor(target: Target, route: str, name: str, *, repeatable: bool = False, **fields: object) -> Document:
    answer = target.require_http(AVAILABLE).post(route, {"actor": name, **fields}, repeatable)
    if "error" in answer:
        raise refusal(f"{route.partition('-')[0]} {name}", answer)
    return answer

"""Makes the answer of GET /actor-waits, and describes waits in other answers."""

from __future__ import annotations

from coterie.actors.management.requests import Document
from coterie.state.durable.messages import METHOD
from coterie.state.durable.wait_queries import ShownWait, WaitPage


def waits_document(page: WaitPage, now: float) -> Document:
    waits = [
        {"key": each.key or None, "message": each.message or None, "method": each.label.removesuffix(METHOD) or None} | wait_document(each)
        for each in page.waits
    ]
    return {"time": now, "waits": waits, "next": page.next.hex() or None, "total": page.total}


def wait_document(wait: ShownWait) -> Document:
    return {"kind": wait.kind, "name": wait.name, "since": wait.since, "until": wait.until}

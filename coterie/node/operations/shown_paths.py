"""Makes the answers of GET /actor-paths and GET /actor-patches."""

from __future__ import annotations

from coterie.actors.management.requests import Document
from coterie.state.durable.departures import ShownEvent
from coterie.state.durable.messages import METHOD
from coterie.state.durable.path_queries import BegunMessage, Group, PathPage


def paths_document(page: PathPage) -> Document:
    return {"paths": [_group(each) for each in page.groups], "next": page.next}


def _group(group: Group) -> Document:
    earlier = [_event(event) | {"fate": fate} for event, fate in group.earlier]
    for place, kind in group.ended.items():
        earlier[place]["of"] = kind
    return {
        "id": group.id,
        "count": group.count,
        "keys": group.keys,
        "earlier": earlier,
        "unlisted": group.unlisted,
        "instead": [_event(event) for event in group.instead],
    }


def _event(event: ShownEvent) -> Document:
    name = event.label.removesuffix(METHOD) if event.callee else event.label
    return {"kind": event.kind, "name": name or None, "actor": event.callee or None}


def patches_document(page: PathPage) -> Document:
    return {"messages": [_message(each) for each in page.messages], "next": page.next}


def _message(message: BegunMessage) -> Document:
    return {
        "key": message.key or None,
        "message": message.message or None,
        "method": message.label.removesuffix(METHOD) or None,
        "keptBy": message.owner,
        "strict": message.is_strict,
    }

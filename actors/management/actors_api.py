"""Converts between JSON documents and messages for the actions on actors.

A state travels in base64, so that no JSON library on the way rounds its numbers.
"""

from __future__ import annotations

from typing import Final

from coterie.actors.errors import InvalidRequest, PayloadTooLarge
from coterie.actors.management.field_names import named
from coterie.actors.management.requests import Document, Operation, optional, refusal_document
from coterie.actors.management.state_api import revision_of
from coterie.actors.messages import Applied
from coterie.actors.state.actors.commands import MAX_DATA, DeleteActor, ReplaceState, decode_actor, lost_to_damage, unknown_actor
from coterie.actors.state.commands import Counted, decode_result
from coterie.actors.state.messages import StateCommand, request
from coterie.proto.record_batch import is_name
from coterie.proto.untrusted import decode_base64, encode_base64, shown
from coterie.transport.json_text import compact_json
from coterie.transport.tokens import Role


def _name(document: Document) -> str:
    name = document.get("actor")
    if not (isinstance(name, str) and name.encode(errors="replace").decode() == name and is_name(name)):
        raise InvalidRequest(f"actor={shown(name)}: give the name of an actor, which GET /status lists")
    return name


actor_name: Final = named("actor", name="actor")(_name)


def state_document(name: str, answer: bytes) -> Document:
    """Convert the read `actor` to the answer of GET /actor-state."""
    record, state = decode_actor(answer)
    if record is None:
        raise InvalidRequest(unknown_actor(name))
    if record.lost and not state:
        raise InvalidRequest(f"the actor {name!r} {lost_to_damage(record)}")
    return {"data": None if state is None else encode_base64(state)}


@named("actor", "data", "bytes", name="actor")
def _replace(document: Document) -> StateCommand:
    name = _name(document)
    data = optional(document, "data", decode_base64) or b""
    raw = optional(document, "bytes", decode_base64)  # the state of a `ClusterActor[bytes]`
    if raw is not None and data:
        raise InvalidRequest("the request has both data and bytes; give one of them")
    try:
        state = compact_json(data) if raw is None else raw
    except ValueError as error:
        raise InvalidRequest(f"data is not JSON: {error}; give the JSON of the new state in base64") from None
    if len(state) > MAX_DATA:
        raise PayloadTooLarge(f"the state has {len(state)} bytes, but an actor takes up to {MAX_DATA}; make it smaller")
    return request(ReplaceState(name, state))


def _deleted(applied: Applied) -> Document:
    if isinstance(result := decode_result(applied.result), Counted):
        return {"deleted": False, "left": result.count}
    return {"deleted": revision_of(applied) > 0, "left": 0}


ACTOR_OPERATIONS: Final[dict[str, Operation]] = {
    "replace-actor": Operation(Role.OPERATE, _replace, lambda applied: {"replaced": revision_of(applied) > 0}, refusal_document),
    "delete-actor": Operation(Role.OPERATE, lambda document: request(DeleteActor(actor_name(document))), _deleted, refusal_document),
}

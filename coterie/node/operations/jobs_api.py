"""Converts between JSON documents and messages for the actions on jobs."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from coterie.actors.errors import InvalidRequest
from coterie.actors.management.field_names import named
from coterie.actors.management.requests import Document, Operation, optional, refusal_document
from coterie.actors.messages import Applied
from coterie.actors.runtime.arguments import switch
from coterie.node.operations.state_api import revision_of
from coterie.proto.untrusted import shown
from coterie.state.jobs.commands import ChangeJob
from coterie.state.messages import StateCommand, request
from coterie.transport.tokens import Role


def _request(document: Document, change: str) -> StateCommand:
    job = document.get("job")
    if not isinstance(job, str) or not job:
        raise InvalidRequest(f"job={shown(job)}: give the name of a job, which GET /status lists")
    return request(ChangeJob(job, change, int(time.time() * 1000)))


def _parser(change: str) -> Callable[[Document], StateCommand]:
    @named("job", name="job")
    def parse(document: Document) -> StateCommand:
        return _request(document, change)

    return parse


@named("job", "force", name="job")
def _parse_cancel(document: Document) -> StateCommand:
    return _request(document, "abandon" if optional(document, "force", switch) else "cancel")


def _changed(applied: Applied) -> Document:
    return {"changed": bool(revision_of(applied))}


JOB_OPERATIONS: Final[dict[str, Operation]] = {
    f"{change}-job": Operation(Role.OPERATE, _parse_cancel if change == "cancel" else _parser(change), _changed, refusal_document)
    for change in ("run", "pause", "resume", "cancel", "remove")
}

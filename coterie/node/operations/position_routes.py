"""The route with which operators forget a position, so that it holds no records.

It only deletes, so it works on full disks too. The position keeps its place: a process that returns continues with the retained records.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgpack

from coterie.actors.delivery.messages import ForgetHandler
from coterie.actors.errors import InvalidRequest
from coterie.actors.management.field_names import named
from coterie.actors.management.requests import Document
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.procedures import Procedure
from coterie.node.operations.state_api import revision_of
from coterie.proto.packing import pack
from coterie.proto.untrusted import shown
from coterie.state.commands import Delete
from coterie.state.messages import StateCommand, StateRead, request
from coterie.state.positions import HOLDS, PREFIX

FORGET: Final = "forget-position"


@named("name")
def position_in(document: Document) -> str:
    name = document.get("name")
    if not isinstance(name, str):
        raise InvalidRequest(f'name={shown(name)}: give the name of a function, an actor or a handler, or "" for the main handler')
    return name


def forget(
    name: str,
    state: Callable[[StateCommand | StateRead], LightFuture],
    delivery: Callable[[ForgetHandler], LightFuture],
    timeout: float | None,
) -> Procedure[Document]:
    """Forget the cluster's position with a name, and that of this node.

    A function that has changed its `each` has left one of them behind, so a process protects only the one that it has.
    """
    in_use: InvalidRequest | None = None
    on_node = in_cluster = False
    try:
        on_node = yield delivery(ForgetHandler(name))
    except InvalidRequest as error:
        in_use = error
    if name and msgpack.unpackb((yield state(StateRead("lock", pack([PREFIX + name]), timeout)))):
        in_use = InvalidRequest(f"a process has {name!r:.80}; stop the processes that have it, and then forget its position")
    elif name:
        in_cluster = revision_of((yield state(request(Delete(PREFIX + name, HOLDS), timeout)))) > 0
    if not (on_node or in_cluster):
        raise in_use or InvalidRequest(
            f"no position {name!r:.80} holds records in the cluster or on this node; "
            "take the name from `coterie status`, and ask the node that its warning names"
        )
    return {"accepted": True}

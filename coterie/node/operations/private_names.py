"""The adapters' broadcasts, maps and locks that the role `read` must not see.

They have data of tasks, or keys of a cache. Workers of all versions must agree on these names, so they can't move under one prefix.
"""

from __future__ import annotations

import re
from typing import Final

from coterie.actors.errors import AccessDenied
from coterie.mesh.broadcasts.messages import RESERVED, LiveMessage
from coterie.state.tasks.commands import CELERY
from coterie.transport.tokens import Role

_DIGEST: Final = re.compile("[0-9a-f]{64}")  # Such a digest replaces a long name of Celery.
_HEAD: Final = re.compile(rb"[0-9a-f]{16}\x00.\x00.", re.DOTALL)  # This header begins each part that `coterie.celery.live` sends.
_CACHE_LOCK: Final = re.compile("cache/[^/]*/")  # This prefix precedes the key in the lock names of `coterie.django.cache_lock`.


def check_broadcast(name: str, role: Role) -> None:
    """Raise AccessDenied if a role may not listen to a name."""
    if role < Role.OPERATE and name.startswith((RESERVED, CELERY)):
        raise _refusal(f"listening to {name!r:.80}", role)


def is_hidden(message: LiveMessage, role: Role) -> bool:
    """Return whether a role may not get a message, although it may listen.

    Applications use digests as names too, so only the content shows that it is Celery's.
    """
    return role < Role.OPERATE and bool(_DIGEST.fullmatch(message.name) and _HEAD.match(message.data))


def check_map(name: str, role: Role) -> None:
    """Raise AccessDenied if a role may not see the keys and values of a map."""
    has_stamps = name.startswith(CELERY) and name.endswith("revokes")  # Celery's stamps are headers of tasks.
    has_entries = "/celery-beat/" in f"/{name}/"  # `add_periodic_task` names an entry after its arguments.
    if role < Role.OPERATE and (has_stamps or has_entries):
        raise _refusal(f"reading the map {name!r:.80}", role)


def shown_lock(name: str, token: int, role: Role) -> str:
    """Return a lock's name, without a cache's key if the role may not see it."""
    if role < Role.OPERATE and (found := _CACHE_LOCK.match(name)):
        return f"{found[0]}(hidden key, token {token})"  # Even a digest would give away a short key.
    return name


def _refusal(what: str, role: Role) -> AccessDenied:
    return AccessDenied(
        f"the role {role.name.lower()} does not allow {what}, because Celery or Django use such names for private data: "
        "use a token with the role operate"
    )

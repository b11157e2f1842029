"""Checks the names and the keys of actors."""

from __future__ import annotations

from coterie.actors.errors import InvalidRequest
from coterie.actors.messages.fields import as_actor_name
from coterie.state.durable.messages import MAX_KEY
from coterie.topics.function import MAX_CLUSTER_NAME


def check_actor_name(given: object) -> str:
    """Return the name of an actor as text. Raises InvalidRequest."""
    name: object = given if type(given) is str else as_actor_name(given)  # type: ignore[arg-type]
    if not (isinstance(name, str) and 0 < len(encoded := name.encode(errors="replace")) <= MAX_CLUSTER_NAME and encoded.decode() == name):
        raise InvalidRequest(
            f"name={name!r:.80}: an actor needs a name of 1 to {MAX_CLUSTER_NAME} bytes of UTF-8, a whole number or a UUID"
        )
    return name


def check_key(given: object) -> str:
    """Return a key as text, or "" for None. Raises InvalidRequest."""
    if given is None:
        return ""
    key: object = given if type(given) is str else as_actor_name(given)  # type: ignore[arg-type]
    if not (isinstance(key, str) and 0 < len(encoded := key.encode(errors="replace")) <= MAX_KEY and encoded.decode() == key):
        # The error doesn't quote the key, which may be personal data.
        shown = f"has {len(key):,} characters" if isinstance(key, str) else f"is a {type(key).__name__}"
        raise InvalidRequest(f"the key {shown}; give text of 1 to {MAX_KEY} bytes of UTF-8, a whole number or a UUID")
    return key

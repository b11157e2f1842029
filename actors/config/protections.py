"""Keeps a process from using a standalone node that is weaker than itself.

Such a node has its own unit, and never restarts with the settings of the service. So a secret or an archive that only the service has
would never take effect. Only the presence of a protection counts, and not its value, so that a rotation locks nobody out.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from coterie.actors.config import Config
from coterie.actors.config.fields import HIDDEN
from coterie.actors.errors import ConfigError


class _Protection(NamedTuple):
    """What an error calls a protection, and whether a configuration has it."""

    label: str
    is_in: Callable[[Config], bool]


# Nodes send these keys to processes of other versions, so they must not change.
_PROTECTIONS: Final = {
    "secret": _Protection("a secret", lambda config: config.has_secret),
    "tls_enable": _Protection("TLS", lambda config: config.tls_enable or config.tls_from_secret),
    "auth_file": _Protection("tokens", lambda config: bool(config.auth_file)),
    "archive": _Protection("an archive", lambda config: bool(config.archive)),
    "archive_key": _Protection("an archive key", lambda config: config.has_archive_key),
}


def lacking_in(config: Config) -> tuple[str, ...]:
    """Return the names of the protections that a configuration lacks."""
    return tuple(name for name, protection in _PROTECTIONS.items() if not protection.is_in(config))


def refuse_weaker(config: Config, node: str, lacks: Collection[str]) -> None:
    """Raise ConfigError if a process has a protection that its node lacks.

    Args:
        config: The settings of the process.
        node: The id of the node.
        lacks: The result of `lacking_in` for a standalone node.
    """
    missed = {name: protection.label for name, protection in _PROTECTIONS.items() if name in lacks and protection.is_in(config)}
    if missed:
        raise ConfigError(
            next(iter(missed)),
            HIDDEN,
            f"the standalone node {node} runs without {' or '.join(missed.values())}, unlike this process. "
            "Give `coterie run` the same settings and restart it, or remove them from this process",
        )

"""The errors of an archive, which both stores raise."""

from __future__ import annotations

from coterie.actors.errors import StorageError


class ArchiveError(StorageError):
    """The archive doesn't answer, or refuses. The text has no credentials."""


class Unreadable(ArchiveError):
    """The archive answers, but an object is missing, damaged, or has another key."""


class Full(ArchiveError):
    """The archive has no room for an object."""


class Busy(ArchiveError):
    """The bucket is overloaded or briefly away, so a repeat may succeed."""

"""The base class of the stores that keep their data in an LMDB environment."""

from __future__ import annotations

import abc
import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar, Self

from coterie.actors.disk.lmdb_env import DEFAULT_MAP_BYTES, LmdbEnvironment, Usage
from coterie.actors.disk.lmdb_format import (
    Damaged,
    Identity,
    Layout,
)
from coterie.actors.disk.pace import Commit


class LmdbStore(abc.ABC):
    """The common base class of the Raft log and the replication buffer."""

    layout: ClassVar[Layout]

    def __init__(self, environment: LmdbEnvironment) -> None:
        self._environment = environment

    @classmethod
    def open(cls, path: Path, identity: Identity, map_bytes: int = DEFAULT_MAP_BYTES) -> Self:
        """Open or create the store in directory `path`, as `LmdbEnvironment.open` does."""
        return cls._loaded(LmdbEnvironment.open(path, cls.layout, identity, map_bytes))

    @classmethod
    def open_read_only(cls, path: Path, identity: Identity) -> Self:
        """Open the store of a stopped node for reading. This changes nothing on disk."""
        return cls._loaded(LmdbEnvironment.open(path, cls.layout, identity, read_only=True))

    @classmethod
    def _loaded(cls, environment: LmdbEnvironment) -> Self:
        store = cls(environment)
        try:
            store._load()
        except BaseException:
            store.close()
            raise
        return store

    @abc.abstractmethod
    def _load(self) -> None:
        """Load the data that stays in memory."""

    @property
    def path(self) -> Path:
        return self._environment.path

    @property
    def full(self) -> bool:
        return self._environment.full

    @property
    def released(self) -> bool:
        return self._environment.released

    @property
    def identity(self) -> Identity:
        return self._environment.identity

    def paused(self) -> contextlib.AbstractContextManager[None]:
        return self._environment.paused()

    def pinned(self, end: Callable[[], object]) -> contextlib.AbstractContextManager[object]:
        """Keep writes from reusing the present pages. Leave the context soon after `end`."""
        return self._environment.read(end)

    def make_headroom(self) -> None:
        self._environment.make_headroom()

    def copy_to(self, descriptor: int) -> None:
        self._environment.copy_to(descriptor)

    def usage(self) -> Usage:
        return self._environment.usage()

    def reusable(self) -> int:
        return self._environment.reusable()

    def stalled(self, now: float) -> float:
        return self._environment.stalled(now)

    @property
    def last_commit(self) -> Commit | None:
        return self._environment.last_commit

    def survive_full_disk(self) -> None:
        self._environment.survive_full_disk()

    def report_damage(self, report: Callable[[Damaged], object]) -> None:
        """Call `report` in each thread that meets damage, whoever catches the error."""
        self._environment.on_damage = report

    def close(self) -> None:
        self._environment.close()

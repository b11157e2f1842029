"""Tells the buffer which records actors and functions with `each="cluster"` need.

It only reads the shared state, so it is no replicated rule. Every node runs it, whether or not one of its processes has the code.
"""

from __future__ import annotations

from collections.abc import Iterable

from coterie.actors.buffer.messages import Need
from coterie.state.durable.table import DELETED
from coterie.state.maps import KeyChanged
from coterie.state.positions import BEGUN, HOLDS, NEXT, PREFIX, TOKEN, TOPICS, number
from coterie.state.state import Change, SharedState


class NeedReports:
    """Call `applied` after commands, and `take` for the changes since its last call."""

    def __init__(self) -> None:
        self._state: SharedState | None = None  # a snapshot replaces it
        self._changed: dict[str, set[str]] = {}  # {map: its changed keys}
        self._patterns: dict[str, str] = {}  # {map: the pattern in its keys, or ""}, for all maps of positions
        self._reported: dict[str, tuple[str, bool]] = {}  # {map: (topics, present)}

    def applied(self, changes: Iterable[Change]) -> None:
        for change in changes:
            if change.__class__ is KeyChanged and change.map.startswith(PREFIX):
                self._changed.setdefault(change.map, set()).add(change.key)

    def take(self, state: SharedState) -> dict[str, Need | None]:
        """Return the changed needs by name. None: it no longer needs records."""
        changed, self._changed = self._changed, {}
        replaced = state is not self._state
        self._state = state
        if replaced:
            changed = {name: {TOPICS} for name in (*self._patterns, *state.maps) if name.startswith(PREFIX)}
        for name, keys in changed.items():
            if name not in self._patterns or any(key.startswith(TOPICS) for key in keys):
                patterns = [(entry.revision, key) for key, entry in state.maps.get(name, {}).items() if key.startswith(TOPICS)]
                self._patterns[name] = max(patterns, default=(0, ""))[1].removeprefix(TOPICS)
        needs: dict[str, Need | None] = {}
        for name in self._patterns:
            topics = self._topics(state, name)
            if topics is None:
                if self._reported.pop(name, None) is not None:
                    needs[name] = None
                continue
            present = name in state.locks
            anew = replaced or name not in self._reported
            if anew or name in changed or self._reported[name] != (topics, present):
                self._reported[name] = topics, present
                cursors = _cursors(state, name, state.maps[name] if anew else changed.get(name, ()))
                needs[name] = Need(topics, cursors, anew, present, HOLDS in state.maps[name])
        return {name.removeprefix(PREFIX): need for name, need in needs.items()}

    def _topics(self, state: SharedState, name: str) -> str | None:
        """Return the pattern, "" if it is unknown, or None if no records are needed."""
        entries = state.maps.get(name, {})
        if BEGUN not in entries or (DELETED in entries and name not in state.locks):
            return None
        actor = state.actors.get(name.removeprefix(PREFIX))
        ran_last = actor is not None and TOKEN in entries and number(entries[TOKEN].value) == actor.token
        return actor.topics or None if actor is not None and ran_last else self._patterns[name]


def _cursors(state: SharedState, name: str, keys: Iterable[str]) -> dict[str, int]:
    entries = state.maps[name]
    return {key.removeprefix(NEXT): max(1, number(entries[key].value)) if key in entries else 1 for key in keys if key.startswith(NEXT)}

"""Finds the handlers of a topic without trying the pattern of each handler."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Hashable
from fnmatch import fnmatchcase
from typing import Final

MAX_CACHED: Final = 4096  # The matches of this many topics stay in memory.
_WILDCARD: Final = re.compile(r"[*?\[\]]")


def is_literal(pattern: str) -> bool:
    """Return whether `pattern` matches only the topic with that name."""
    return _WILDCARD.search(pattern) is None


class PatternIndex[T: Hashable]:
    """Items with a topic pattern, which may have the wildcards `*`, `?` and `[…]`.

    The index groups the patterns by their literal start and end. A lookup tries only the groups that fit the topic.
    """

    def __init__(self) -> None:
        self._patterns: dict[T, str] = {}
        self._groups: dict[tuple[str, str], dict[T, str]] = {}  # This maps the literal (start, end) of patterns to {item: pattern}.
        self._shapes: Counter[tuple[int, int]] = Counter()  # This counts the items for each (length of the start, length of the end).
        self._cached: dict[str, tuple[T, ...]] = {}

    def __len__(self) -> int:
        return len(self._patterns)

    def set(self, item: T, pattern: str) -> None:
        """Add an item, or change its pattern."""
        if self._patterns.get(item) != pattern:
            self.discard(item)
            start, end = _literal_ends(pattern)
            self._patterns[item] = self._groups.setdefault((start, end), {})[item] = pattern
            self._shapes[len(start), len(end)] += 1
            self._cached.clear()

    def discard(self, item: T) -> None:
        pattern = self._patterns.pop(item, None)
        if pattern is None:
            return
        start, end = _literal_ends(pattern)
        del self._groups[start, end][item]
        if not self._groups[start, end]:
            del self._groups[start, end]
        self._shapes -= Counter({(len(start), len(end)): 1})  # The subtraction also removes a shape that has no items left.
        self._cached.clear()

    def matching(self, topic: str) -> tuple[T, ...]:
        """Return the items whose pattern matches `topic`."""
        if not self._patterns:
            return ()
        found = self._cached.get(topic)
        if found is None:
            if len(self._cached) >= MAX_CACHED:
                self._cached.clear()
            size = len(topic)
            groups = (self._groups.get((topic[:start], topic[size - end :]), {}) for start, end in self._shapes if start + end <= size)
            found = self._cached[topic] = tuple(item for group in groups for item, pattern in group.items() if _matches(topic, pattern))
        return found


def _matches(topic: str, pattern: str) -> bool:
    # Literal names skip `fnmatchcase`, which would compile each of them.
    return topic == pattern if is_literal(pattern) else fnmatchcase(topic, pattern)


def _literal_ends(pattern: str) -> tuple[str, str]:
    """Return the text before the first wildcard, and the text after the last one."""
    parts = _WILDCARD.split(pattern)
    return parts[0], parts[-1] if len(parts) > 1 else ""

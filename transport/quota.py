"""Limits a queue in items and in bytes."""

from __future__ import annotations

import threading


class Quota:
    """Counts the items of a queue and their bytes. Any thread may call the methods.

    An empty queue takes one item of any size, so that no item is refused for ever.
    """

    def __init__(self, most: int, most_bytes: int) -> None:
        self.most, self.most_bytes = most, most_bytes
        self.items = self.size = 0
        self._lock = threading.RLock()  # reentrant, because a signal handler may log while its thread holds the lock

    def __str__(self) -> str:
        return f"{self.items:,} with {self.size >> 20} MiB, and the limits are {self.most:,} and {self.most_bytes >> 20} MiB"

    def take(self, size: int) -> bool:
        """Count one more item. Returns False, and counts nothing, if it doesn't fit."""
        with self._lock:
            if self.items >= self.most or (self.items and self.size + size > self.most_bytes):
                return False
            self.items += 1
            self.size += size
            return True

    def release(self, size: int) -> None:
        """Count an item that has left the queue."""
        with self._lock:
            self.items -= 1
            self.size -= size

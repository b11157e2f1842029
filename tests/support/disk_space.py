"""Fills the disk of the nodes in this process, without writing to it."""

import os
from types import SimpleNamespace


class Disk:
    """Reports a chosen amount of free space to the nodes of this process."""

    def __init__(self, monkeypatch):
        self.free = 1 << 30
        monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_frsize=1, f_blocks=1 << 32, f_bavail=self.free))

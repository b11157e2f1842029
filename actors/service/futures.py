"""Serves a running process of 0.10.0, which imports this path when it stops.

A process of this version gets `coterie.sdk.futures` under this path instead.
"""

from coterie.actors.runtime.wakeups import resolved as resolved

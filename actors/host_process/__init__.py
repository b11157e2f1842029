"""Lets coterie live in somebody else's process.

It handles forks, gevent, uWSGI and frozen clocks. It also has the helpers for patches, and the readers of stack frames and annotations.
These modules know nothing of actors or nodes. `docs/reference/in-your-process.md` lists what they change and read.
"""

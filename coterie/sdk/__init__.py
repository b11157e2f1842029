"""The base of all features in the application's process, without LMDB or servers."""

from typing import Final

# These packages lie below the public interface. Their messages go to the node, and stored tracebacks leave out their frames.
INTERNAL_PACKAGES: Final = ("actors", "durable", "mesh", "node", "sdk", "service", "state", "taskqueue", "topics")

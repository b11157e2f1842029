"""What all features need in the application's process. It imports no LMDB and no server."""

from typing import Final

# The packages below the public interface. Their messages go to the node, and stored tracebacks leave out their frames.
INTERNAL_PACKAGES: Final = ("actors", "durable", "mesh", "node", "sdk", "service", "state", "taskqueue", "topics")

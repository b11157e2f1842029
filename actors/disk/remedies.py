"""Advice for a lost quorum and for unusable files, which many messages share.

A node rarely knows whether its directory has the last copy of the data. So each text names the condition under which it is safe, and
none advises a deletion.
"""

from __future__ import annotations

from typing import Final

RECOVER: Final = (
    "If at least half of the voters have lost their data for good, stop all nodes, run `coterie recover DIRECTORY --alone` on the node "
    'with the latest data, start that node first, and let the others join it (see "A lost quorum" in docs/operate/runbooks.md)'
)
REPLACE: Final = (
    "If the others have a quorum, remove this server from the quorum, move its data directory (and its repl_buffer_dir) away, and join it "
    "again empty. Otherwise keep its files, and see `coterie recover`. Restore a backup only if no node can be recovered"
)

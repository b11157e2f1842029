"""The formats of the log, which its entries and snapshots share.

The code names a format by its number, as in `FORMAT_11` and `has_format_11`. `docs/internals/formats.md` describes each one.
Never change the number or the version of a released format: other nodes and stored data depend on them.
"""

from __future__ import annotations

from typing import Final, NamedTuple


class LogFormat(NamedTuple):
    """A row of `FORMATS`."""

    release: str  # the first release that reads it
    version: int  # the first value in the data of a command that needs it. 0: it has no commands for the shared state
    features: str  # as users know them. It completes "a version of coterie without …"


FORMATS: Final[dict[int, LogFormat]] = {}


def _add(number: int, release: str, version: int, features: str) -> int:
    FORMATS[number] = LogFormat(release, version, features)
    return number


FORMAT_1: Final = _add(1, "0.1.0", 0, "topics")
FORMAT_2: Final = _add(2, "0.1.0", 0, "a time window for message ids")
FORMAT_3: Final = _add(3, "0.1.0", 0, "retention and deletion of topics")
FORMAT_4: Final = _add(4, "0.1.0", 1, "maps, locks and jobs")
FORMAT_5: Final = _add(5, "0.2.0", 1, "actions on jobs and without tasks")
FORMAT_6: Final = _add(6, "0.3.0", 2, "queues, priorities, expiry, headers, progress, hooks, forced cancels and timeouts for one call")
FORMAT_7: Final = _add(7, "0.4.0", 3, "stores and messages of more than 1 MiB")
FORMAT_8: Final = _add(8, "0.5.0", 4, "a store's touch and incr, and locks with a timeout")
FORMAT_9: Final = _add(9, "0.6.0", 5, "actors that the cluster runs")
FORMAT_10: Final = _add(10, "0.7.0", 6, "the methods of actors, their keys, their timers and their tasks")
FORMAT_11: Final = _add(11, "0.8.0", 7, "the steps, cron timers and repairs of actors in format 11")
FORMAT_12: Final = _add(12, "0.9.0", 8, "ids of timers that outlast a restore, and skipping a named message")
FORMAT_13: Final = _add(13, "0.10.0", 9, "stored failures of calls, give_up_after and cancel")
FORMAT_14: Final = _add(14, "0.11.0", 10, "classes with strict=True")
FORMAT_15: Final = _add(15, "0.12.0", 11, "one set of rules for all actors")

NEWEST_FORMAT: Final = max(FORMATS)  # every node reports it to the leader, and announces it in gossip
# Every node, worker and client of a cluster must read this format. A cluster reaches it before it uses the shared state.
OLDEST_PEER: Final = FORMAT_14
VERSIONS: Final = {number: row.version for number, row in FORMATS.items() if row.version}

"""Retries with a message id on a node that publishes at full speed."""

from __future__ import annotations

import pytest

from coterie import Publish
from coterie.testing import LocalCluster

OTHERS = 70_000  # an earlier version forgot the first id after 65,536 others
AT_ONCE = 10_000


@pytest.mark.long
def test_a_retry_is_deduplicated_after_70000_other_publishes() -> None:
    with LocalCluster(1, repl_window=AT_ONCE) as cluster:
        node = cluster["n1"]
        first = node.publish("orders", b"pay", message_id="pay-1")
        for begin in range(0, OTHERS, AT_ONCE):
            ids = (f"other-{number}" for number in range(begin, begin + AT_ONCE))
            asked = [node.ref.ask(Publish("other", b"x", message_id=message_id, timeout=60.0), block=False) for message_id in ids]
            for future in asked:
                future.get(timeout=60.0)
        assert node.publish("orders", b"pay", message_id="pay-1") == first
        assert {topic.topic: topic.seq for topic in node.status().topics} == {"orders": 1, "other": OTHERS}

"""Names of topics that are easy to confuse or to encode wrongly."""

from __future__ import annotations

TOPICS = ["orders", "orders.created", "a/b", "a_b", "روز"]

"""Reports on stores for operators. It reads counts, and no tables."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from coterie.actors.messages import StoreStatus
from coterie.state.stores.entries import Entries, Store

MOST_STORES: Final = 100  # that have their own row in the status, and their own series
OTHERS: Final = "(other stores)"


def report(stores: Entries) -> tuple[StoreStatus, ...]:
    """Return the largest stores, and then the sum of all others."""
    by_size = sorted(stores.values(), key=lambda store: (-store.value_bytes - store.group_bytes, store.name))
    rows = [_sum(store.name, [store]) for store in by_size[:MOST_STORES]]
    if others := by_size[MOST_STORES:]:
        rows.append(_sum(OTHERS, others))
    return tuple(rows)


def _sum(name: str, stores: Sequence[Store]) -> StoreStatus:
    return StoreStatus(
        name=name,
        keys=sum(len(store.values) for store in stores),
        used=sum(store.value_bytes for store in stores),
        budget=min(sum(store.limit for store in stores), 1 << 62),  # the encodings have 64 bits
        dropped=sum(store.dropped for store in stores),
        groups=sum(len(store.groups) for store in stores),
        groups_used=sum(store.group_bytes for store in stores),
    )

"""A stand-in for a bank. A real one acts once for each idempotency key, and may raise ConnectionError even after it has acted."""

CARD_LIMIT = 100_000  # cents


def charge(order: str, cents: int, *, idempotency_key: str) -> bool:
    """Return whether the card was accepted."""
    return 0 < cents <= CARD_LIMIT


def refund(order: str, cents: int, *, idempotency_key: str) -> None:
    pass

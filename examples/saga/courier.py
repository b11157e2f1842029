"""A stand-in for a courier. A real one ships each order once, and may raise ConnectionError even after it has acted."""

FREIGHT = ("piano", "sofa")


def ship(order: str, article: str) -> None:
    if article in FREIGHT:
        raise ConnectionError("the freight service is down")


def revoke(order: str) -> bool:
    """Return False if the parcel has left. Otherwise it never will, even if a request to ship it arrives later."""
    return True

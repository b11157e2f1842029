"""Fits the keys of other libraries, which have no limits, into ours."""

from __future__ import annotations

import hashlib


def shortened(text: str, most: int) -> str:
    """Return a text of 1 to `most` bytes in UTF-8 that stands only for this one."""
    data = text.encode(errors="surrogatepass")
    if 0 < len(data) < most and data.decode(errors="ignore") == text:
        return text
    # The result has exactly `most` bytes, so that it differs from every text that is returned unchanged.
    digest = hashlib.sha256(data).hexdigest()
    room = most - len(digest)
    return text[:room].encode("ascii", "replace").decode().ljust(room, "#") + digest

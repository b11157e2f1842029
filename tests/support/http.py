"""HTTP requests whose refusals are results, not errors."""

from __future__ import annotations

import urllib.error
import urllib.request
from http.client import HTTPException


def fetch(url: str, body: bytes | None = None, timeout: float = 10.0, headers: dict[str, str] | None = None) -> tuple[int, str]:
    """Send a GET, or a POST if there is a body. Returns the status and the text of the answer. Raises OSError if the server doesn't answer."""
    try:
        with urllib.request.urlopen(urllib.request.Request(url, body, headers or {}), timeout=timeout) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as refusal:
        with refusal:
            return refusal.code, refusal.read().decode()
    except HTTPException as error:
        raise ConnectionError(f"the answer of {url} was cut off: {error!r}") from error

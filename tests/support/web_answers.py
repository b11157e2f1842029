"""Requests to a web server that may still be starting."""

from __future__ import annotations

from typing import Any

import httpx

from tests.support.waiting import eventually

PATIENCE = 60.0


def answer(method: str, url: str) -> Any:
    """Return the answer of a server that may still start."""

    def ask() -> httpx.Response | None:
        try:
            response = httpx.request(method, url, timeout=PATIENCE, verify=False)  # which saves the time to load certificates
        except httpx.TransportError:
            return None
        return response if response.status_code == 200 else None

    return eventually(ask, f"{method} {url}", within=PATIENCE).json()

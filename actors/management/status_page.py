"""The status page that the nodes and `coterie ui` serve.

The page is one static file without external resources. Its script fetches the data from the same address, and sends the token that the user
enters.
"""

from __future__ import annotations

import base64
import hashlib
import re
from functools import cache
from pathlib import Path


@cache
def status_page() -> tuple[bytes, dict[str, str]]:
    """Return the page and its HTTP headers.

    The browser runs only the script in the file, and sends requests only to the address of the page.
    """
    text = Path(__file__).with_suffix(".html").read_text("utf-8")
    allowed = {
        kind: base64.b64encode(hashlib.sha256(content.encode()).digest()).decode()
        for kind, content in re.findall(r"<(style|script)>(.*?)</\1>", text, re.S)
    }
    policy = (
        f"default-src 'none'; script-src 'sha256-{allowed['script']}'; style-src 'sha256-{allowed['style']}'; connect-src 'self'; "
        "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
    headers = {
        "content-type": "text/html; charset=utf-8",
        "content-security-policy": policy,
        "cache-control": "no-cache",
        "referrer-policy": "no-referrer",
        "x-content-type-options": "nosniff",
    }
    return text.encode(), headers

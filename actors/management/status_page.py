"""The status page that the nodes and `coterie ui` serve.

The files in `page/` are served as one document without external resources. Its script fetches the data from the same address, and sends the
token that the user enters.
"""

from __future__ import annotations

import base64
import hashlib
from functools import cache
from pathlib import Path
from typing import Final

# The scripts share one scope, and run in this order.
PARTS: Final = {
    "style": ("style.css", "views.css"),
    "script": ("elements.js", "overview.js", "navigation.js", "errors.js", "states.js", "history.js", "activity.js", "keys.js", "main.js"),
}


@cache
def status_page() -> tuple[bytes, dict[str, str]]:
    """Return the page and its HTTP headers.

    The browser runs only the script in the file, and sends requests only to the address of the page.
    """
    folder = Path(__file__).with_name("page")
    text = (folder / "index.html").read_text("utf-8")
    allowed = {}
    for kind, names in PARTS.items():
        content = "\n".join((folder / name).read_text("utf-8") for name in names)
        text = text.replace(f"<{kind}></{kind}>", f"<{kind}>{content}</{kind}>")
        allowed[kind] = base64.b64encode(hashlib.sha256(content.encode()).digest()).decode()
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

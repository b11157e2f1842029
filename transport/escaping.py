"""Makes untrusted text safe for terminals and logs.

Escaping a text twice changes nothing more, so each output can escape without knowing where its text has been.
"""

from __future__ import annotations

import re
from typing import Final

# Control characters, line separators, marks and overrides of the writing direction, and lone surrogates.
# Not all that `str.isprintable` rejects: ordinary Persian text and emoji contain joiners.
_UNSAFE: Final = re.compile("[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u206f\ud800-\udfff]")
_INDENT: Final = "    "


def escaped(text: str) -> str:
    r"""Return text as one line, with escapes such as `\n` for control characters."""
    return _UNSAFE.sub(lambda found: found[0].encode("unicode_escape").decode(), text)


def escaped_json(line: str) -> str:
    """Escape the control characters that JSON allows, keeping the meaning."""
    return _UNSAFE.sub(lambda found: f"\\u{ord(found[0]):04x}", line)


def indented(text: str) -> str:
    """Escape and indent a traceback, so that no line passes for one of the log."""
    lines = text.split("\n")
    indent = "" if all(line.startswith(_INDENT) for line in lines) else _INDENT
    return "\n".join(indent + escaped(line) for line in lines)

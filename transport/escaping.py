"""Makes untrusted text safe for terminals and logs.

Escaping a text twice changes nothing more, so each output can escape without knowing where its text has been.
"""

from __future__ import annotations

import logging
import re
import shlex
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
    if line.isprintable():  # This check is several times quicker than the search.
        return line
    return _UNSAFE.sub(lambda found: f"\\u{ord(found[0]):04x}", line)


def as_argument(name: str) -> str:
    """Return a name as the next argument of a command that a message suggests.

    The result has only printable characters and single spaces, so no output changes it. No argument can contain NUL.
    """
    if "\0" in name:
        return "NAME"
    word = shlex.quote(name)
    if not name.isprintable() or "  " in name:
        data = name.encode(errors="replace")
        word = "$'" + "".join(chr(byte) if byte < 128 and chr(byte).isalnum() else f"\\{byte:03o}" for byte in data) + "'"
    return f"-- {word}" if name.startswith("-") else word


def indented(text: str) -> str:
    """Escape and indent a traceback, so that no line passes for one of the log."""
    lines = text.split("\n")
    indent = "" if all(line.startswith(_INDENT) for line in lines) else _INDENT
    return "\n".join(indent + escaped(line) for line in lines)


def escaping_logger(name: str) -> logging.Logger:
    """Return a logger that escapes its records from now on, whoever logs them.

    Unlike `Log`, it needs no thread, so a process may fork or exit right after a call.
    """
    logger = logging.getLogger(name)
    logger.addFilter(escape_record)  # a second call adds nothing
    return logger


def escape_record(record: logging.LogRecord) -> bool:
    """Escape the message and the traceback. Returns True, as a filter must."""
    try:
        message = record.getMessage()
    except TypeError, ValueError:  # the handler reports arguments that don't fit
        return True
    if _UNSAFE.search(message):  # otherwise it keeps its template, by which error trackers group records
        record.msg = escaped(message)
        record.args = None
    if traceback := record.exc_text or (record.exc_info and logging.Formatter().formatException(record.exc_info)):
        record.exc_text = indented(traceback)  # formatters prefer it to `exc_info`
    return True

"""Decodes text files as editors and shells on any system save them."""

from __future__ import annotations

import json
import re
from typing import Final

# Editors and shells leave these characters in a file. Ctrl-Z ends one after `copy a+b` on Windows.
# PowerShell's `>>` appends UTF-16 to a file in UTF-8. That text decodes with nulls, and its byte order mark as two replacement characters.
# A single byte behind the last line of a file in UTF-16 decodes as one replacement character.
_INVISIBLE: Final = re.compile("[\0\x1a\u200b\ufeff]|\ufffd\ufffd(?=.?\0)|(?<=[\r\n])\ufffd\\Z")
_PEM_BLOCK: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----([A-Za-z0-9+/=\s]*)-----END \1-----")


def exact_text(data: bytes) -> str:
    """Decode UTF-8, UTF-16 or UTF-32, with or without a byte order mark.

    Raises:
        ValueError: The text has another encoding. Guessing which one could change the user's data.
    """
    try:
        return data.decode(json.detect_encoding(data)).lstrip("\ufeff").removesuffix("\x1a")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} has the byte 0x{data[error.start]:02x}, which is not UTF-8; save the text as UTF-8") from None


def ascii_text(data: bytes) -> str:
    """Decode a file in which only comments have other characters than ASCII.

    A comment may be in any encoding, such as Windows-1252. Lines of the result end with "\\n".
    """
    text = data.removesuffix(b"\x1a").decode(json.detect_encoding(data), errors="replace")
    return re.sub(r"\r\n?", "\n", _INVISIBLE.sub("", text))


def usual_pem(data: bytes) -> bytes:
    """Return a file's PEM blocks, in the layout that every TLS library reads.

    A file with a damaged or encrypted block is returned as it is, so that the library reports that.
    """
    text = ascii_text(data).replace("\\n", "\n")  # as in JSON and environment variables
    text = re.sub(r"(?m)^[ \t]*#.*", "", text)
    blocks = [(name, "".join(body.split())) for name, body in _PEM_BLOCK.findall(text)]
    if len(blocks) != text.count("-----BEGIN "):
        return data
    lines = [line for name, body in blocks for line in (f"-----BEGIN {name}-----", *re.findall(r".{1,64}", body), f"-----END {name}-----")]
    return "".join(f"{line}\n" for line in lines).encode()

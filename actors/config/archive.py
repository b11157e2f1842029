"""Parses the URL of an archive, and reads its key."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from coterie.actors.errors import ConfigError
from coterie.actors.runtime.arguments import trimmed
from coterie.transport.text_files import exact_text

KEY_LENGTH: Final = 32  # An archive's key has at least this many characters.
NO_KEY: Final = "none"  # This value of `archive_key` turns encryption off on purpose.
KEY_SETTINGS: Final = ("archive_key", "archive_key_file")
KEY_RULE: Final = f"a key of at least {KEY_LENGTH} characters, which `coterie secret` makes"
FORMS: Final = "must look like s3://bucket/path or file:///path"
_BUCKET: Final = re.compile(r"s3://([A-Za-z0-9][A-Za-z0-9._-]*)((?:/(?!\.\.?(?:/|$))[A-Za-z0-9._=-]+)*)/?")
# Other tools take a server's address as the URL's host, in its query, or behind another scheme.
_WITH_ENDPOINT: Final = re.compile(r"(s3[:+]|s3://)?https?://|s3://([^/]*:[^/@]*(/|$)|.*\?)|s3:[^/]")


def is_archive(text: str) -> bool:
    """Return whether an argument is meant as a URL, and not as a path."""
    return re.match(r"[A-Za-z][A-Za-z0-9]+://", text) is not None


def parse_archive(url: str) -> tuple[str, str]:
    """Return the bucket and the path in it. The bucket of a directory is "".

    Raises:
        ValueError: The text doesn't quote the URL, which may have credentials.
    """
    if url.startswith("file:///") and url.isprintable():
        return "", url.removeprefix("file://")
    if found := _BUCKET.fullmatch(url):
        return found[1], found[2].lstrip("/")
    if _WITH_ENDPOINT.match(url):
        raise ValueError(f"{FORMS}; give the server's address in AWS_ENDPOINT_URL, and the region and credentials in other AWS_* variables")
    if url.startswith("s3://"):
        raise ValueError(f"{FORMS}, with only letters, digits and . _ - = in a bucket's path; give credentials in the AWS_* variables")
    raise ValueError(f"{FORMS}, with three slashes before a directory")


def read_key(path: str) -> str:
    """Return the key in a file. Raises ConfigError."""
    # A relative path that names no file may be a key in the wrong setting.
    shown = path if Path(path).is_absolute() or os.path.lexists(path) else "(hidden)"
    try:
        key = trimmed(exact_text(Path(path).read_bytes()))
    except OSError as error:
        raise ConfigError("archive_key_file", shown, f"cannot be read ({error.strerror}); give a file that this process may read") from None
    except ValueError:
        key = ""
    if len(key) < KEY_LENGTH:
        raise ConfigError("archive_key_file", shown, f"must contain {KEY_RULE}")
    return key

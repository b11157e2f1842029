"""Parses the URL of an archive."""

from __future__ import annotations

import re
from typing import Final

KEY_LENGTH: Final = 32  # An archive's key has at least this many characters.
FORMS: Final = "must look like s3://bucket/path or file:///path"
_BUCKET: Final = re.compile(r"s3://([A-Za-z0-9][A-Za-z0-9._-]*)((?:/(?!\.\.?(?:/|$))[A-Za-z0-9._=-]+)*)/?")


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
    if url.startswith("s3://"):
        raise ValueError(f"{FORMS}, with only letters, digits and . _ - = in a bucket's path; give credentials in the AWS_* variables")
    raise ValueError(f"{FORMS}, with three slashes before a directory")

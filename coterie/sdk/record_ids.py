"""Says what the id of a publish stands for, so that the cluster sees a conflict."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.sender import digest_of_caller
from coterie.proto.record_batch import DIGEST_HEADER, digest_header


def with_digest(headers: Any, value: object, data: bytes, is_unheard: bool = False) -> Any:
    """Return the headers of a record with an id, given its value and the encoding.

    Headers that already have a digest stay as they are. So do invalid ones, which the node refuses.
    """
    if headers is not None and (not isinstance(headers, Mapping) or DIGEST_HEADER in headers):
        return headers
    meaning = data
    if not isinstance(value, (bytes, bytearray, memoryview)):
        with IMPORTING:
            from coterie.sdk.payloads.meaning import meaning_of_value
        meaning = meaning_of_value(value, data)
    return {**(headers or {}), **digest_header(digest_of_caller(meaning), is_unheard)}

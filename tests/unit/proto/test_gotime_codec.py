"""The codec of Go's binary time format."""

from __future__ import annotations

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.proto.errors import WireError
from coterie.proto.gomsgpack import UNIX_EPOCH, time_from_payload, time_from_unix


def time_to_unix(written: bytes) -> int | None:
    """Return the nanoseconds since 1970, or None for b"" and Go's zero time."""
    seconds, fraction = struct.unpack_from(">qi", written, 1) if written else (0, 0)
    return None if seconds == fraction == 0 else (seconds - UNIX_EPOCH) * 10**9 + fraction


@given(st.integers(-(2**62), 2**62))
def test_nanoseconds_survive_encoding_and_decoding(nanoseconds):
    written = time_from_unix(nanoseconds)
    assert len(written) == 15
    assert time_to_unix(written) == nanoseconds
    assert time_from_payload(written) == written


@pytest.mark.parametrize(
    ("written", "nanoseconds"),
    [
        ("010000000e7791f70000000000ffff", 0),
        ("010000000ee0e92ca5287735f2ffff", 1767323045678901234),
        ("010000000ee0e92ca5287735f200d2", 1767323045678901234),
        ("020000000ee0e92ca5287735f2003c07", 1767323045678901234),
        ("010000000e7791f6ff00000005ffff", -999999995),
        ("01000000000000000000000000ffff", None),
        ("", None),
    ],
)
def test_times_written_by_go_are_decoded(written, nanoseconds):
    assert time_to_unix(bytes.fromhex(written)) == nanoseconds


@pytest.mark.parametrize(
    "payload",
    ["", "00" * 15, "01" + "00" * 13, "01" + "00" * 15, "02" + "00" * 14, "ff" * 8, "ff" * 4 + "00" * 8, "00" * 4 + "7f" + "ff" * 7],
)
def test_invalid_time_is_refused(payload):
    with pytest.raises(WireError, match="AppendedAt"):
        time_from_payload(bytes.fromhex(payload))

"""Random input for the tests of the codecs."""

from __future__ import annotations

from collections.abc import Callable

from hypothesis import strategies as st

from coterie.proto.errors import WireError


@st.composite
def mutated(draw: st.DrawFn, originals: list[bytes]) -> bytes:
    """Change a few bytes of one of the originals."""
    data = bytearray(draw(st.sampled_from(originals)))
    for _ in range(draw(st.integers(1, 4))):
        at = draw(st.integers(0, max(len(data) - 1, 0)))
        kind = draw(st.sampled_from(["flip", "cut", "insert", "double"]))
        if kind == "flip" and data:
            data[at] = draw(st.integers(0, 255))
        elif kind == "cut":
            del data[at : at + draw(st.integers(1, 20))]
        elif kind == "insert":
            data[at:at] = draw(st.binary(min_size=1, max_size=9))
        else:
            data[at:at] = data[at : at + 40]
    return bytes(data)


def decode_or_refuse(decode: Callable[..., object], *arguments: object) -> None:
    """Decode random input. It may only raise a WireError with a reason."""
    try:
        decode(*arguments)
    except WireError as refusal:
        assert str(refusal)

"""Strategies of Hypothesis for the rows of a roster."""

from __future__ import annotations

from hypothesis import strategies as st

from coterie.proto.roster import RosterRow

names = st.sampled_from(["n1", "n2", "go1", "نود"])
rows = st.builds(
    RosterRow, names, st.sampled_from(["a:1", "b:2"]), st.none() | st.dictionaries(st.sampled_from(["mgmt", "x"]), st.text(max_size=3))
)

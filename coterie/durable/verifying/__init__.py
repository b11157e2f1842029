"""Replays the calls in flight with new code, for `coterie actors verify`."""

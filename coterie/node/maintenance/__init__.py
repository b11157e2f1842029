"""Checks, repairs, backs up, restores and recovers the stores of a node."""

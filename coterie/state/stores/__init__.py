"""Stores in the shared state: their commands, their rules, and what a node adds."""

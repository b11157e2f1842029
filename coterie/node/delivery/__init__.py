"""Delivers records to all handlers of a node, including those that the shared state assigns."""

"""Delivers records to all handlers of a node, also to those that take turns."""

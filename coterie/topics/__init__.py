"""Receives the records of topics, with a function or with any pykka actor."""

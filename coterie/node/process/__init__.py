"""A node in its own process, and its side of the connections from services and clients.

`coterie.sdk.link` has the other side.
"""

"""A node in its own process, which serves the processes of a service and clients.

`coterie.sdk.link` has the other side.
"""

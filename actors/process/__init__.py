"""A node in its own process, shared by all processes of a service.

This is the node's end of the connection. `service` has the other end.
"""

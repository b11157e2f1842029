"""A node in its own process, shared by all processes of a service.

`client` is the service's side. `server` and `node` are the node's side.
"""

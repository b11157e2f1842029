"""The messages and connections between a node and the processes of a service.

This is the only part of `node` that the application's process imports, unless it runs the node in a thread.
"""

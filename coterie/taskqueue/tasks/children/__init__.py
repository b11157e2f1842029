"""Runs functions with `process=True` in child processes.

The worker has a `pool` of `child` handles. Each one starts a `guard`, which starts the child and ends it with all its subprocesses.
The child's program is `service.child`, which imports the `application`.
"""

"""Runs functions with `process=True` in child processes.

The worker has a `pool` of `child` handles. Each one starts a `guard`, which starts the child and ends it with all its subprocesses.
The child runs `main`, whose `loader` imports the `application`. `origins` knows where that has defined its functions.
"""

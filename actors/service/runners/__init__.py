"""Runs the application's jobs, tasks and topic functions.

`core` has the life of an execution, from its grant to its one ending. `jobs` and `tasks` get executions from the cluster, and report their
endings. These three are pure, and `actor` runs them. `places` decides where a function runs, and `calls` calls it there.
"""

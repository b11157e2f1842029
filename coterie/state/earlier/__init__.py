"""The rules for tasks in formats 5 and 6, for old logs and mixed clusters.

Never change what this package does, not even to mend a fault: nodes of 0.2.0 and 0.3.0 apply the same commands, and all must agree.
It shares only `tasks.base` with today's rules. A test replays commands that 0.3.0 has recorded.
The module `format5` adapts the commands of today's workers to a cluster that still has format 5.
"""

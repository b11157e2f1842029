"""The rules for tasks in formats 5 and 6, which apply the entries of old logs.

Never change what this package does, not even to mend a fault: each replica of an old log must reach the same state.
It shares only `tasks.base` with today's rules. A test replays commands that 0.3.0 has recorded.
"""

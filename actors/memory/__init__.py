"""The path that stays in memory: from a process through the nodes, past the log."""

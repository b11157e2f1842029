"""The cache, which stays in the leader's memory and bypasses the log."""

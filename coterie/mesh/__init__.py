"""The cache and broadcasts, which travel directly between members and bypass the log."""

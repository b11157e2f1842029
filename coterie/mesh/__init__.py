"""The cache and broadcasts, which travel between members and bypass the log."""

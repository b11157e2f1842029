"""Broadcasts, which go straight to the nodes that listen, and bypass the log."""

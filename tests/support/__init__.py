"""The helpers that tests share, and the plugins for pytest."""

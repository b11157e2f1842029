"""The engine of both command channels: the shared state, and the application's handler."""

"""The engine for commands, of the shared state and of the application."""

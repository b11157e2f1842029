"""Orders, stores and acknowledges published records. Start at `publisher`."""

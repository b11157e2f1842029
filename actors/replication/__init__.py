"""Orders, stores and acknowledges published records. Start reading at `publisher`."""

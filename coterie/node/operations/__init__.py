"""Operators' requests for the features: HTTP paths, documents and audit lines."""

"""Operators' requests for the features: their HTTP paths, documents and audit lines."""

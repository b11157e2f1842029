"""Builds sound files from the intact rows of a damaged sole voter."""

"""Measures how many small changes of the product the tests catch."""

"""Follows rows and watches states from outside their actors."""

"""Joins the cluster and all features in a node, and repairs its files."""

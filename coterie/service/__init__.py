"""Joins the features in the application's process. It imports no LMDB and no server."""

"""Joins the features in the application's process, without LMDB or servers."""

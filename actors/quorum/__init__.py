"""Decides who votes: founding a cluster, identities, joining and removing."""

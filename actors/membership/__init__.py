"""Membership, failure detection and discovery over memberlist's gossip (SWIM)."""

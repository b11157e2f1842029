"""Raft, compatible with hashicorp/raft: elections, log, quorum and snapshots."""

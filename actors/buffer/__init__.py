"""The replication buffer: where records are stored, its writer and its snapshots."""

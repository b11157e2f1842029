"""The `state` world: maps, locks, jobs and tasks on the simulated Raft."""

"""The cluster: the six actors of a node, and what they need.

They are `membership.actor`, `raft.actor`, `replication.publisher`, `replication.subscriber`, `management.server` and `event_bus`.
`runtime` has their base class, which extends pykka. `coterie.node` starts them. README.md lists their messages.
"""

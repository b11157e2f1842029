"""The actors of a node, and the code that runs in the application's process.

Six actors form the base of a node: `membership.actor`, `raft.actor`, `replication.publisher`, `replication.subscriber`,
`management.server` and `event_bus`. `node` starts them and the node's other actors. `runtime` has their base class, which extends pykka.
`service` is the application's side, including `ClusterActor`. docs/internals/architecture.md lists the six with their messages.
"""

"""Lets nodes of the Go package go-cluster join a cluster. Enabled on import.

To remove the support, delete this folder and its import in `coterie/node/process/serving.py`. Some code for go-cluster lives elsewhere, because other
clients use it too or because all servers must apply the log in the same way. That code is `cluster.v1` over gRPC, the roster in the log,
and the wire formats of hashicorp/raft and memberlist.
"""

from coterie.node.gocluster.plugin import GoCluster
from coterie.node.interop import Interop

Interop.use(GoCluster)
